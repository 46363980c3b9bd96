/* The walk of frozen.py in C: a graph of Python objects becomes a short string of bytes, and back.
 *
 * frozen.py decides how each type is treated, and has the same walk in Python for machines without a compiler.
 *
 * A value that cannot change is an "atom": the Freezer numbers it once, and the bytes hold its number. The attributes
 * of an object that are atoms form a "template", which is numbered too, so an object is thawed by copying one dict.
 */
#define Py_LIMITED_API 0x030B0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

/* What a token stands for. The first ten are also the kinds of types, in the order of _KINDS in frozen.py. */
enum { ATOM, RECORD, SEQUENCE, SET, MAPPING, NAMED_MAPPING, DEFAULTS, METHOD, PARTIAL, OBJECT, MET, LIST, DICT };
enum { TAG_BITS = 4, FAILED = -1, MUTABLE = -2, ON_STACK = 96 };

/* -- a table from addresses to numbers */

typedef struct { void *key; long number; } Slot;
typedef struct { Slot *slots; size_t mask, count; } Addresses;

static Slot *slot_of(const Addresses *table, void *key) {
    size_t place = ((uintptr_t)key * 0x9E3779B97F4A7C15ull) >> 32 & table->mask;
    while (table->slots[place].key && table->slots[place].key != key) place = (place + 1) & table->mask;
    return &table->slots[place];
}

static long number_at(const Addresses *table, void *key) {
    Slot *slot = table->slots ? slot_of(table, key) : NULL;
    return slot && slot->key ? slot->number : -1;
}

static int put(Addresses *table, void *key, long number) {
    if (table->count * 3 >= table->mask) {
        size_t size = table->slots ? 2 * (table->mask + 1) : 256;
        Addresses larger = {calloc(size, sizeof(Slot)), size - 1, table->count};
        if (!larger.slots) return PyErr_NoMemory(), FAILED;
        for (size_t place = 0; table->slots && place <= table->mask; place++)
            if (table->slots[place].key) *slot_of(&larger, table->slots[place].key) = table->slots[place];
        free(table->slots);
        *table = larger;
    }
    *slot_of(table, key) = (Slot){key, number};
    table->count++;
    return 0;
}

typedef struct {
    PyObject_HEAD
    PyObject *describe; /* type -> (kind, slots, forgettable attributes, normalize or None) */
    PyObject *atoms;    /* by number; templates are among them, as (type, dict, other attributes, slots, key) */
    PyObject *numbers;  /* key of an atom -> its number */
    PyObject *reprs;    /* atom number -> its repr, by which keys are sorted */
    PyObject *plans;    /* (type, what describe returned) */
    PyObject *met;      /* the objects of the last walk */
    PyObject *made;     /* the objects of the last thaw */
    PyObject *orderless;
    Addresses atom_at, plan_at, met_at;
    Addresses template_at; /* by the hash of its parts; the key is compared, so a collision only costs time */
    unsigned char *text;
    size_t length, capacity;
} Freezer;

static PyObject *SELF, *NAME, *FUNC, *ARGS, *FACTORY, *NEW;

/* How a type is treated; a borrowed reference. */
static PyObject *plan_of(Freezer *f, PyObject *value, int *kind) {
    PyObject *type = (PyObject *)Py_TYPE(value);
    long found = number_at(&f->plan_at, type);
    if (found < 0) {
        PyObject *plan = PyObject_CallFunctionObjArgs(f->describe, type, NULL);
        PyObject *entry = plan ? Py_BuildValue("ON", type, plan) : NULL;
        if (!entry) return NULL;
        found = PyList_Size(f->plans) << TAG_BITS | PyLong_AsLong(PyTuple_GetItem(plan, 0));
        int failed = PyList_Append(f->plans, entry) || put(&f->plan_at, type, found);
        Py_DECREF(entry);
        if (failed) return NULL;
    }
    *kind = found & ((1 << TAG_BITS) - 1);
    return PyTuple_GetItem(PyList_GetItem(f->plans, found >> TAG_BITS), 1);
}

/* -- atoms */

/* The number under a key, which is consumed. MUTABLE if there is none and no value to put there. */
static long numbered(Freezer *f, PyObject *key, PyObject *value) {
    if (!key) return FAILED;
    PyObject *known = PyDict_GetItemWithError(f->numbers, key);
    long number = known ? PyLong_AsLong(known) : PyErr_Occurred() ? FAILED : MUTABLE;
    if (number == MUTABLE && value) {
        PyObject *next = PyLong_FromLong(number = PyList_Size(f->atoms));
        if (!next || PyList_Append(f->atoms, value) || PyDict_SetItem(f->numbers, key, next) ||
            put(&f->atom_at, value, number))
            number = FAILED;
        Py_XDECREF(next);
    }
    Py_DECREF(key);
    return number;
}

static long atom(Freezer *f, PyObject *value, int as_it_is);

static long tuple_atom(Freezer *f, PyObject *value, int as_it_is) {
    Py_ssize_t size = PyTuple_Size(value);
    PyObject *key = PyBytes_FromStringAndSize(NULL, (size + 1) * sizeof(int32_t));
    if (!key) return FAILED;
    int32_t *parts = (int32_t *)PyBytes_AsString(key);
    for (Py_ssize_t place = 0; place <= size; place++) {
        long part = place ? atom(f, PyTuple_GetItem(value, place - 1), as_it_is) : atom(f, (PyObject *)Py_TYPE(value), 1);
        if (part < 0) return Py_DECREF(key), part;
        parts[place] = part;
    }
    return numbered(f, key, value);
}

/* The number of a value, or MUTABLE. Types count: True is not 1. as_it_is: take it for an atom whatever it is. */
static long atom(Freezer *f, PyObject *value, int as_it_is) {
    if (!as_it_is && (PyDict_CheckExact(value) || PyList_CheckExact(value) || PySet_CheckExact(value))) return MUTABLE;
    long number = number_at(&f->atom_at, value);
    int kind;
    if (number >= 0) return number;
    if (PyUnicode_CheckExact(value)) return numbered(f, Py_NewRef(value), value);
    if (PyTuple_CheckExact(value)) return tuple_atom(f, value, as_it_is);
    if (!plan_of(f, value, &kind)) return FAILED;
    if (kind == RECORD) return tuple_atom(f, value, 1);
    if (kind != ATOM && !PyFrozenSet_CheckExact(value)) {
        if (!as_it_is) return MUTABLE;
        /* Elsewhere the same object is walked, so its address must not stand for an atom. */
        PyObject *key = PyTuple_Pack(2, Py_TYPE(value), value), *box = PyList_New(0);
        number = box && !PyList_Append(box, value) ? numbered(f, Py_XNewRef(key), box) : FAILED;
        if (number >= 0 && PyList_GetItem(f->atoms, number) == box) {
            if (PyList_Append(f->plans, box) || PyList_SetItem(f->atoms, number, Py_NewRef(value))) number = FAILED;
        }
        Py_XDECREF(key);
        Py_XDECREF(box);
        return number;
    }
    return numbered(f, PyTuple_Pack(2, Py_TYPE(value), value), value);
}

/* -- freezing */

static int emit(Freezer *f, int tag, long number) {
    if (number < 0) return FAILED;
    if (f->length + 10 > f->capacity) {
        unsigned char *larger = realloc(f->text, 2 * f->capacity + 1024);
        if (!larger) return PyErr_NoMemory(), FAILED;
        f->text = larger, f->capacity = 2 * f->capacity + 1024;
    }
    uint64_t token = (uint64_t)number << TAG_BITS | tag;
    for (; token > 127; token >>= 7) f->text[f->length++] = token | 128;
    f->text[f->length++] = token;
    return 0;
}

static int walk(Freezer *f, PyObject *value);

/* Walks a new reference, or NULL, and drops it. */
static int walk_new(Freezer *f, PyObject *value) {
    int failed = !value || walk(f, value);
    Py_XDECREF(value);
    return -failed;
}

/* Emits the length of a list or tuple, which is consumed, and its items. */
static int walk_items(Freezer *f, int tag, PyObject *items) {
    if (!items) return FAILED;
    int is_list = PyList_Check(items);
    Py_ssize_t size = is_list ? PyList_Size(items) : PyTuple_Size(items);
    int failed = emit(f, tag, size);
    for (Py_ssize_t place = 0; place < size && !failed; place++)
        failed = walk_new(f, Py_XNewRef(is_list ? PyList_GetItem(items, place) : PyTuple_GetItem(items, place)));
    Py_DECREF(items);
    return failed;
}

static int by_number(const void *left, const void *right) { return *(const int32_t *)left - *(const int32_t *)right; }

static int walk_set(Freezer *f, PyObject *value) {
    Py_ssize_t size = PySet_Size(value);
    if (emit(f, SET, size)) return FAILED;
    if (!size) return 0;
    PyObject *items = PySequence_List(value);
    int32_t *numbers = items ? malloc(size * sizeof(int32_t)) : NULL;
    int failed = !numbers;
    if (items && !numbers) PyErr_NoMemory();
    for (Py_ssize_t place = 0; place < size && !failed; place++)
        failed = (numbers[place] = atom(f, PyList_GetItem(items, place), 1)) < 0;
    if (!failed) qsort(numbers, size, sizeof(int32_t), by_number);
    for (Py_ssize_t place = 0; place < size && !failed; place++) failed = emit(f, ATOM, numbers[place]);
    free(numbers);
    Py_XDECREF(items);
    return -!!failed;
}

/* Sorts (key, value) pairs by the repr of their keys, if these are atoms whose order does not count. */
static int sort_pairs(Freezer *f, PyObject *pairs) {
    PyObject *first = PyTuple_GetItem(PyList_GetItem(pairs, 0), 0);
    while (PyTuple_Check(first) && PyTuple_Size(first)) first = PyTuple_GetItem(first, 0);
    int is_orderless = PyObject_IsInstance(first, f->orderless);
    if (is_orderless <= 0) return is_orderless;
    Py_ssize_t size = PyList_Size(pairs);
    PyObject *sorted = PyList_New(0);
    long number = sorted ? 0 : FAILED;
    for (Py_ssize_t place = 0; place < size && number >= 0; place++) {
        PyObject *pair = PyList_GetItem(pairs, place), *key = PyTuple_GetItem(pair, 0);
        if ((number = atom(f, key, 0)) < 0) break;
        PyObject *index = PyLong_FromLong(number), *text = index ? Py_XNewRef(PyDict_GetItem(f->reprs, index)) : NULL;
        if (index && !text && (text = PyObject_Repr(key)) && PyDict_SetItem(f->reprs, index, text)) Py_CLEAR(text);
        PyObject *entry = text ? Py_BuildValue("NnO", text, place, pair) : NULL;
        if (!entry || PyList_Append(sorted, entry)) number = FAILED;
        Py_XDECREF(entry);
        Py_XDECREF(index);
    }
    if (number >= 0 && PyList_Sort(sorted)) number = FAILED;
    for (Py_ssize_t place = 0; place < size && number >= 0; place++)
        PyList_SetItem(pairs, place, Py_NewRef(PyTuple_GetItem(PyList_GetItem(sorted, place), 2)));
    Py_XDECREF(sorted);
    return number == FAILED ? FAILED : 0;
}

/* Drops the entries of a defaultdict that were made by looking, and hold nothing. */
static int drop_empty(Freezer *f, PyObject *pairs) {
    for (Py_ssize_t place = PyList_Size(pairs); place--;) {
        PyObject *each = PyTuple_GetItem(PyList_GetItem(pairs, place), 1);
        int kind;
        if (!plan_of(f, each, &kind)) return FAILED;
        int is_container = kind >= SEQUENCE && kind <= DEFAULTS && !PyTuple_Check(each) && !PyFrozenSet_Check(each);
        if (is_container && PyObject_Size(each) == 0 && PyList_SetSlice(pairs, place, place + 1, NULL)) return FAILED;
    }
    return 0;
}

static int walk_pairs(Freezer *f, PyObject *value, int kind) {
    Py_ssize_t size = PyDict_Size(value), position = 0;
    PyObject *key, *each;
    if (size == 0) return emit(f, DICT, 0);
    if (size == 1 && kind != DEFAULTS) {
        PyDict_Next(value, &position, &key, &each);
        Py_INCREF(each);
        if (emit(f, DICT, 1) || walk_new(f, Py_NewRef(key))) return Py_DECREF(each), FAILED;
        return walk_new(f, each);
    }
    PyObject *pairs = PyMapping_Items(value);
    int failed = !pairs || (kind == DEFAULTS && drop_empty(f, pairs));
    size = failed ? 0 : PyList_Size(pairs);
    failed = failed || (size > 1 && sort_pairs(f, pairs)) || emit(f, DICT, size);
    for (Py_ssize_t place = 0; place < 2 * size && !failed; place++)
        failed = walk(f, PyTuple_GetItem(PyList_GetItem(pairs, place / 2), place % 2));
    Py_XDECREF(pairs);
    return -failed;
}

/* The attributes of an object, with those that it may forget begun anew. */
static PyObject *fields_of(PyObject *value, PyObject *slots, PyObject *forgettable) {
    Py_ssize_t count = PyTuple_Size(slots);
    PyObject *fields = count ? PyDict_New() : PyObject_GenericGetDict(value, NULL);
    for (Py_ssize_t place = 0; fields && place < count; place++) {
        PyObject *name = PyTuple_GetItem(slots, place), *each = PyObject_GetAttr(value, name);
        if (!each || PyDict_SetItem(fields, name, each)) Py_CLEAR(fields);
        Py_XDECREF(each);
    }
    if (fields && PyTuple_Size(forgettable)) {
        PyObject *own = fields;
        fields = PyDict_Copy(own);
        Py_DECREF(own);
    }
    for (Py_ssize_t place = 0; fields && place < PyTuple_Size(forgettable); place++) {
        PyObject *name = PyTuple_GetItem(forgettable, place), *each = PyDict_GetItem(fields, name);
        PyObject *anew = each ? PyObject_CallNoArgs((PyObject *)Py_TYPE(each)) : NULL;
        if (each && (!anew || PyDict_SetItem(fields, name, anew))) Py_CLEAR(fields);
        Py_XDECREF(anew);
    }
    return fields;
}

/* parts: the type, then the name and the value of each attribute, as atoms or MUTABLE. */
static long template_of(Freezer *f, const int32_t *parts, Py_ssize_t size, PyObject *slots) {
    size_t length = (2 * size + 1) * sizeof(int32_t);
    uintptr_t hash = 0;
    for (Py_ssize_t place = 0; place <= size; place++) hash = (hash ^ hash >> 29) * 0x9E3779B97F4A7C15ull + parts[2 * place];
    long guess = number_at(&f->template_at, (void *)(hash |= 1));
    PyObject *key = guess < 0 ? NULL : PyTuple_GetItem(PyList_GetItem(f->atoms, guess), 4);
    if (key && (size_t)PyBytes_Size(key) == length && !memcmp(PyBytes_AsString(key), parts, length)) return guess;
    key = PyBytes_FromStringAndSize((const char *)parts, length);
    long number = numbered(f, Py_XNewRef(key), NULL);
    if (number != MUTABLE) return Py_XDECREF(key), number;
    PyObject *fixed = PyDict_New(), *others = PyList_New(0), *template = NULL;
    int failed = !fixed || !others;
    for (Py_ssize_t place = 0; place < size && !failed; place++) {
        PyObject *name = PyList_GetItem(f->atoms, parts[2 * place + 1]);
        int32_t part = parts[2 * place + 2];
        failed = PyDict_SetItem(fixed, name, part < 0 ? Py_None : PyList_GetItem(f->atoms, part)) ||
                 (part < 0 && PyList_Append(others, name));
    }
    if (!failed) template = PyTuple_Pack(5, PyList_GetItem(f->atoms, parts[0]), fixed, others, slots, key);
    number = template ? numbered(f, Py_NewRef(key), template) : FAILED;
    if (number >= 0 && guess < 0 && put(&f->template_at, (void *)hash, number)) number = FAILED;
    Py_XDECREF(fixed), Py_XDECREF(others), Py_XDECREF(template), Py_DECREF(key);
    return number;
}

static int walk_object(Freezer *f, PyObject *value, PyObject *plan) {
    long number = number_at(&f->met_at, value);
    if (number >= 0) return emit(f, MET, number);
    if (put(&f->met_at, value, PyList_Size(f->met)) || PyList_Append(f->met, value)) return FAILED;
    PyObject *slots = PyTuple_GetItem(plan, 1), *normalize = PyTuple_GetItem(plan, 3), *name, *each;
    if (normalize != Py_None) {
        if (!(each = PyObject_CallFunctionObjArgs(normalize, value, NULL))) return FAILED;
        Py_DECREF(each);
    }
    PyObject *fields = fields_of(value, slots, PyTuple_GetItem(plan, 2));
    if (!fields) return FAILED;
    Py_ssize_t size = PyDict_Size(fields), position = 0, count = 0, filled = 1;
    int32_t few_parts[2 * ON_STACK + 1], *parts = size > ON_STACK ? malloc((2 * size + 1) * sizeof *parts) : few_parts;
    PyObject *few_others[ON_STACK], **others = size > ON_STACK ? malloc(size * sizeof *others) : few_others;
    int failed = parts && others ? (parts[0] = atom(f, (PyObject *)Py_TYPE(value), 1)) < 0 : !PyErr_NoMemory();
    while (!failed && filled < 2 * size && PyDict_Next(fields, &position, &name, &each)) {
        failed = (parts[filled] = atom(f, name, 1)) < 0 || (parts[filled + 1] = atom(f, each, 0)) == FAILED;
        if (!failed && parts[filled + 1] == MUTABLE) others[count++] = Py_NewRef(each);
        filled += 2;
    }
    failed = failed || emit(f, OBJECT, template_of(f, parts, size, slots));
    for (Py_ssize_t place = 0; place < count; place++) {
        failed = failed || walk(f, others[place]);
        Py_DECREF(others[place]);
    }
    if (size > ON_STACK) free(parts), free(others);
    Py_DECREF(fields);
    return -failed;
}

static int walk_mutable(Freezer *f, PyObject *value) {
    int kind;
    PyObject *plan = plan_of(f, value, &kind), *type = (PyObject *)Py_TYPE(value);
    if (!plan) return FAILED;
    if (kind == OBJECT) return walk_object(f, value, plan);
    if (kind == SET && type == (PyObject *)&PySet_Type) return walk_set(f, value);
    if (emit(f, kind, atom(f, type, 1))) return FAILED;
    switch (kind) {
    case SEQUENCE: return PyObject_Size(value) ? walk_items(f, LIST, PySequence_List(value)) : emit(f, LIST, 0);
    case MAPPING: return walk_pairs(f, value, kind);
    case NAMED_MAPPING: return -(walk_new(f, PyObject_GenericGetDict(value, NULL)) || walk_pairs(f, value, kind));
    case DEFAULTS: return -(walk_new(f, PyObject_GetAttr(value, FACTORY)) || walk_pairs(f, value, kind));
    case METHOD: return -(walk_new(f, PyObject_GetAttr(value, SELF)) || walk_new(f, PyObject_GetAttr(value, NAME)));
    case PARTIAL: return -(walk_new(f, PyObject_GetAttr(value, FUNC)) || walk_items(f, LIST, PyObject_GetAttr(value, ARGS)));
    }
    return PyErr_Format(PyExc_TypeError, "%R cannot be frozen", type), FAILED;
}

static int walk(Freezer *f, PyObject *value) {
    int is_list = PyList_CheckExact(value), is_dict = PyDict_CheckExact(value);
    long number = atom(f, value, 0);
    if (is_dict && !PyDict_Size(value)) return emit(f, DICT, 0);
    if (number != MUTABLE) return emit(f, ATOM, number);
    if (Py_EnterRecursiveCall(" while freezing")) return FAILED;
    int failed = is_list ? walk_items(f, LIST, Py_NewRef(value)) : is_dict ? walk_pairs(f, value, MAPPING) : walk_mutable(f, value);
    Py_LeaveRecursiveCall();
    return failed;
}

static PyObject *freeze(Freezer *f, PyObject *arguments) {
    PyObject *thing;
    if (!PyArg_UnpackTuple(arguments, "freeze", 2, 2, &thing, &f->orderless)) return NULL;
    if (PyList_SetSlice(f->met, 0, PY_SSIZE_T_MAX, NULL)) return NULL;
    if (f->met_at.count) memset(f->met_at.slots, 0, (f->met_at.mask + 1) * sizeof(Slot));
    f->met_at.count = f->length = 0;
    return walk(f, thing) ? NULL : PyBytes_FromStringAndSize((const char *)f->text, f->length);
}

static PyObject *scrap(Freezer *f, PyObject *unused) {
    for (Py_ssize_t place = 0; place < PyList_Size(f->made); place++) {
        PyObject *each = PyList_GetItem(f->made, place);
        inquiry clear = PyType_GetSlot(Py_TYPE(each), Py_tp_clear);
        if (clear) clear(each);
    }
    return PyList_SetSlice(f->met, 0, PY_SSIZE_T_MAX, NULL) ? NULL : Py_NewRef(Py_None);
}

/* -- thawing; every function returns a new reference */

typedef struct { const unsigned char *next, *end; PyObject *atoms, *made; } Reader;

static PyObject *read_value(Reader *r);

static PyObject *read_object(Reader *r, PyObject *template) {
    PyObject *type, *fixed, *others, *slots, *key;
    if (!template || !PyArg_UnpackTuple(template, "template", 5, 5, &type, &fixed, &others, &slots, &key)) return NULL;
    PyObject *thing = PyType_GenericAlloc((PyTypeObject *)type, 0), *fields = PyDict_Copy(fixed), *name, *each;
    int has_slots = PyTuple_Size(slots) > 0;
    int failed = !thing || !fields || PyList_Append(r->made, thing) || (!has_slots && PyObject_GenericSetDict(thing, fields, NULL));
    for (Py_ssize_t place = 0, size = PyList_Size(others); place < size && !failed; place++) {
        failed = !(each = read_value(r)) || PyDict_SetItem(fields, PyList_GetItem(others, place), each);
        Py_XDECREF(each);
    }
    for (Py_ssize_t position = 0; has_slots && !failed && PyDict_Next(fields, &position, &name, &each);)
        failed = PyObject_SetAttr(thing, name, each);
    Py_XDECREF(fields);
    if (failed) Py_CLEAR(thing);
    return thing;
}

static PyObject *read_container(Reader *r, int tag, Py_ssize_t size) {
    PyObject *made = tag == LIST ? PyList_New(0) : tag == SET ? PySet_New(NULL) : PyDict_New();
    while (made && size--) {
        PyObject *first = read_value(r), *second = first && tag == DICT ? read_value(r) : NULL;
        if (!first || (tag == LIST ? PyList_Append(made, first) : tag == SET ? PySet_Add(made, first)
                                   : !second || PyDict_SetItem(made, first, second)))
            Py_CLEAR(made);
        Py_XDECREF(first), Py_XDECREF(second);
    }
    return made;
}

/* What is made of a type and the one or two values that follow it. */
static PyObject *read_made(Reader *r, int tag, PyObject *type) {
    int takes_one = tag == SEQUENCE || tag == MAPPING;
    PyObject *first = type ? read_value(r) : NULL, *second = first && !takes_one ? read_value(r) : NULL, *made = NULL;
    if (first && takes_one) made = PyObject_CallFunctionObjArgs(type, PyObject_Size(first) ? first : NULL, NULL);
    else if (second && tag == DEFAULTS) made = PyObject_CallFunctionObjArgs(type, first, second, NULL);
    else if (second && tag == METHOD) made = PyObject_GetAttr(first, second);
    else if (second && tag == PARTIAL) {
        PyObject *arguments = PyList_Insert(second, 0, first) ? NULL : PyList_AsTuple(second);
        made = arguments ? PyObject_Call(type, arguments, NULL) : NULL;
        Py_XDECREF(arguments);
    } else if (second && (made = PyObject_CallMethodObjArgs(type, NEW, type, NULL))) {
        PyObject *none = PyObject_GenericSetDict(made, first, NULL) ? NULL : PyObject_CallMethod(made, "update", "O", second);
        if (!none) Py_CLEAR(made);
        Py_XDECREF(none);
    }
    Py_XDECREF(first), Py_XDECREF(second);
    return made;
}

static PyObject *read_value(Reader *r) {
    uint64_t token = 0;
    for (int shift = 0;; shift += 7) {
        if (r->next == r->end || shift > 56) return PyErr_Format(PyExc_ValueError, "not a text of this freezer");
        token |= (uint64_t)(*r->next & 127) << shift;
        if (*r->next++ < 128) break;
    }
    int tag = token & ((1 << TAG_BITS) - 1);
    Py_ssize_t number = token >> TAG_BITS;
    switch (tag) {
    case ATOM: return Py_XNewRef(PyList_GetItem(r->atoms, number));
    case MET: return Py_XNewRef(PyList_GetItem(r->made, number));
    case OBJECT: return read_object(r, PyList_GetItem(r->atoms, number));
    case LIST: case SET: case DICT: return read_container(r, tag, number);
    default: return read_made(r, tag, PyList_GetItem(r->atoms, number));
    }
}

static PyObject *thaw(Freezer *f, PyObject *text) {
    char *bytes;
    Py_ssize_t length;
    if (PyBytes_AsStringAndSize(text, &bytes, &length)) return NULL;
    if (PyList_SetSlice(f->made, 0, PY_SSIZE_T_MAX, NULL)) return NULL;
    Reader reader = {(unsigned char *)bytes, (unsigned char *)bytes + length, f->atoms, f->made};
    return read_value(&reader);
}

/* -- the type and the module */

static PyObject *create(PyTypeObject *type, PyObject *arguments, PyObject *keywords) {
    PyObject *describe;
    if (!PyArg_UnpackTuple(arguments, "Freezer", 1, 1, &describe)) return NULL;
    Freezer *f = (Freezer *)PyType_GenericAlloc(type, 0);
    if (!f) return NULL;
    f->describe = Py_NewRef(describe);
    f->atoms = PyList_New(0), f->plans = PyList_New(0), f->met = PyList_New(0), f->made = PyList_New(0);
    f->numbers = PyDict_New(), f->reprs = PyDict_New();
    if (!f->atoms || !f->plans || !f->met || !f->made || !f->numbers || !f->reprs) Py_CLEAR(f);
    return (PyObject *)f;
}

static int traverse(Freezer *f, visitproc visit, void *arg) {
    Py_VISIT(Py_TYPE((PyObject *)f));
    Py_VISIT(f->describe); Py_VISIT(f->atoms); Py_VISIT(f->numbers); Py_VISIT(f->reprs);
    Py_VISIT(f->plans); Py_VISIT(f->met); Py_VISIT(f->made);
    return 0;
}

static void destroy(Freezer *f) {
    PyObject *type = (PyObject *)Py_TYPE((PyObject *)f);
    PyObject_GC_UnTrack(f);
    Py_XDECREF(f->describe), Py_XDECREF(f->atoms), Py_XDECREF(f->numbers);
    Py_XDECREF(f->reprs), Py_XDECREF(f->plans), Py_XDECREF(f->met), Py_XDECREF(f->made);
    free(f->atom_at.slots), free(f->plan_at.slots), free(f->met_at.slots), free(f->template_at.slots), free(f->text);
    PyObject_GC_Del(f);
    Py_DECREF(type);
}

static PyMethodDef methods[] = {
    {"freeze", (PyCFunction)freeze, METH_VARARGS, "freeze(thing, orderless): the thing as bytes."},
    {"thaw", (PyCFunction)thaw, METH_O, "thaw(text): a new thing, equal to the one that was frozen."},
    {"scrap", (PyCFunction)scrap, METH_NOARGS, "Empty the objects that were thawed last, which frees them at once."},
    {NULL},
};
static PyType_Slot slots[] = {
    {Py_tp_new, create}, {Py_tp_traverse, traverse}, {Py_tp_dealloc, destroy}, {Py_tp_methods, methods}, {0},
};
static PyType_Spec spec = {"kvpoll.sim.explorer._freezer.Freezer", sizeof(Freezer), 0, Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC, slots};
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, "_freezer", "Freezing and thawing in C.", -1};

PyMODINIT_FUNC PyInit__freezer(void) {
    PyObject **names[] = {&SELF, &NAME, &FUNC, &ARGS, &FACTORY, &NEW};
    const char *texts[] = {"__self__", "__name__", "func", "args", "default_factory", "__new__"};
    for (int place = 0; place < 6; place++)
        if (!(*names[place] = PyUnicode_InternFromString(texts[place]))) return NULL;
    PyObject *module = PyModule_Create(&definition), *type = module ? PyType_FromSpec(&spec) : NULL;
    if (!type || PyModule_AddObjectRef(module, "Freezer", type)) Py_CLEAR(module);
    Py_XDECREF(type);
    return module;
}

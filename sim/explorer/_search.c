/* The explorer's inner loops, over states that are rows of value numbers: the successors of a block of states for
 * search.py, and for depth_first.py a depth-first search, with Tarjan's algorithm for cycles.
 *
 * It knows nothing of the protocol. What a group of moves does to a combination of values, and what an operation does
 * to a value, it asks of native.py once and remembers. Of a state that is finished it keeps only a 64-bit hash.
 */
#define Py_LIMITED_API 0x030B0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <setjmp.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#ifdef __linux__
#include <sys/mman.h>
#endif

/* A group is a row of numbers: these, then the cells of its scope. */
enum { PATIENCE, NEEDED, HEARS, SCOPE_SIZE, SCOPE };
/* An outcome is a row of numbers: these, then (cell, value) for each write, then (cell, operation) for each effect. */
/* CHANGE is filled in here: the 64 bits that its writes add to the hash. */
enum { MOVE, INDEX, FLAGS, WITNESS, WRITES, EFFECTS, CHANGE, PAIRS = CHANGE + 2 };
/* The flags of an outcome, and of a state: there they say what its outcomes have, and AT_ONCE that it has only one. */
enum { OWED = 1, WAITED_FOR = 2, STEP = 4, AT_ONCE = 8 };
enum { TICK = 1 << 14, OPEN_BUCKETS = 1 << 18 };

typedef struct { char *data; size_t size, capacity; } Buffer;
/* change: what the step adds to the hash of a state. */
typedef struct { uint64_t key, change; int32_t value; } Entry;
typedef struct { Entry *entries; size_t mask, count; } Memo;
typedef struct { uint64_t hash; int32_t outcome; int16_t breaks, group; } Successor;
/* A state whose component is not finished. below: the one before it in its bucket. */
typedef struct { uint64_t hash; int32_t below, flags; } Open;
/* A state on the current path: its place among the open ones, and its successors. */
typedef struct { int32_t place, low; size_t first, next; } Frame;

#define AT(buffer, type) ((type *)(buffer).data)
#define COUNT(buffer, type) ((buffer).size / sizeof(type))

typedef struct {
    PyObject *model;
    int32_t *groups, *groups_end;
    int width, budget, keeps_core;
    uint64_t wanted;
    Buffer *tested; /* for each group, and last for the budget, by value: 0 unknown, 1 no, 2 yes */
    size_t tested_count;
    Memo steps, effects;
    uint64_t *seen; /* the lowest bit says that the state is open */
    size_t seen_mask, states, edges, depth, memory_max;
    int32_t *buckets;
    Buffer outcomes, successors, frames, open, rows, witnessed, core_rows, core_states, core_edges;
    const char *ended;
    jmp_buf stop;
} Search;

/* Leaves the search. why is NULL if a Python exception is set. */
static void stop(Search *s, const char *why) { s->ended = why, longjmp(s->stop, 1); }

static void *checked(Search *s, void *memory) {
    if (!memory) stop(s, "memory");
    return memory;
}

static inline void *extend(Search *s, Buffer *buffer, size_t size) {
    if (buffer->size + size > buffer->capacity) {
        size_t capacity = 2 * (buffer->size + size);
        buffer->data = checked(s, realloc(buffer->data, capacity)), buffer->capacity = capacity;
    }
    return buffer->data + (buffer->size += size) - size;
}

static inline char *byte_at(Search *s, Buffer *buffer, size_t place) {
    if (place >= buffer->size) {
        size_t more = place + 1 - buffer->size;
        memset(extend(s, buffer, more), 0, more);
    }
    return buffer->data + place;
}

static inline uint64_t mixed(uint64_t x) {
    x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9ull;
    x = (x ^ x >> 27) * 0x94D049BB133111EBull;
    return x ^ x >> 31;
}

/* What a value adds to the hash of a state. The lowest bit stays free. */
static inline uint64_t part(int32_t cell, int32_t value) { return mixed((uint64_t)(cell + 1) << 32 | value) << 1; }

static size_t bytes_held(const Search *s) {
    size_t memos = (s->steps.mask + s->effects.mask) * sizeof(Entry), stacks = s->rows.size + s->successors.size;
    return s->seen_mask * sizeof *s->seen + memos + stacks + s->outcomes.size + s->core_rows.size + s->core_edges.size;
}

/* -- what is learned from Python */

static inline Entry *entry_of(const Memo *memo, uint64_t key) {
    size_t place = key * 0x9E3779B97F4A7C15ull >> 32 & memo->mask;
    while (memo->entries[place].key && memo->entries[place].key != key) place = (place + 1) & memo->mask;
    return &memo->entries[place];
}

static Entry *remember(Search *s, Memo *memo, Entry entry) {
    if (++memo->count * 2 > memo->mask) {
        Memo larger = {checked(s, calloc(2 * (memo->mask + 1), sizeof(Entry))), 2 * memo->mask + 1, memo->count};
        for (size_t place = 0; place <= memo->mask; place++)
            if (memo->entries[place].key) *entry_of(&larger, memo->entries[place].key) = memo->entries[place];
        free(memo->entries);
        *memo = larger;
    }
    return memcpy(entry_of(memo, entry.key), &entry, sizeof entry);
}

static long number_from(Search *s, PyObject *answer) {
    long number = answer ? PyLong_AsLong(answer) : -1;
    Py_XDECREF(answer);
    if (PyErr_Occurred()) stop(s, NULL);
    return number;
}

static inline int passes(Search *s, int group, int32_t value) {
    char *known = byte_at(s, &s->tested[group], value);
    if (!*known) *known = 1 + !!number_from(s, PyObject_CallMethod(s->model, "passes", "ii", group, value));
    return *known == 2;
}

static int32_t learn_outcomes(Search *s, int number, const int32_t *group, const int32_t *row, uint64_t key) {
    PyObject *values = PyTuple_New(group[SCOPE_SIZE]);
    for (int place = 0; values && place < group[SCOPE_SIZE]; place++)
        PyTuple_SetItem(values, place, PyLong_FromLong(row[group[SCOPE + place]]));
    PyObject *learned = values ? PyObject_CallMethod(s->model, "outcomes", "iN", number, values) : NULL;
    Py_ssize_t size = learned ? PyList_Size(learned) : -1;
    if (size < 0) stop(s, NULL);
    size_t first = COUNT(s->outcomes, int32_t);
    if (first + size > INT32_MAX) stop(s, "memory");
    int32_t *numbers = extend(s, &s->outcomes, size * sizeof(int32_t));
    for (Py_ssize_t place = 0; place < size; place++) numbers[place] = PyLong_AsLong(PyList_GetItem(learned, place));
    Py_DECREF(learned);
    for (int32_t *outcome = numbers + 1; outcome < numbers + size; outcome += PAIRS + 2 * (outcome[WRITES] + outcome[EFFECTS])) {
        uint64_t change = 0;
        for (int32_t *pair = outcome + PAIRS; pair < outcome + PAIRS + 2 * outcome[WRITES]; pair += 2)
            change += part(pair[0], pair[1]) - part(pair[0], row[pair[0]]);
        memcpy(outcome + CHANGE, &change, sizeof change);
    }
    return remember(s, &s->steps, (Entry){key, 0, numbers[0] ? (int32_t)first : -1})->value;
}

/* Where the outcomes of a group are in this state: their count, then one after the other. -1 if there are none. */
static inline int32_t outcomes_of(Search *s, int number, const int32_t *group, const int32_t *row) {
    uint64_t key = 1;
    for (int place = 0; place < group[SCOPE_SIZE]; place++) key += part(number << 12 | place, row[group[SCOPE + place]]);
    Entry *known = entry_of(&s->steps, key);
    return known->key ? known->value : learn_outcomes(s, number, group, row, key);
}

static Entry *learn_effect(Search *s, int32_t cell, int32_t value, int32_t operation, uint64_t key) {
    if (cell >> 12 || (value | operation) >> 26) stop(s, "memory");
    int32_t after = number_from(s, PyObject_CallMethod(s->model, "applied", "iii", cell, value, operation));
    return remember(s, &s->effects, (Entry){key, part(cell, after < 0 ? ~after : after) - part(cell, value), after});
}

/* What an operation makes of a value. The new value is given as its complement if it breaks an invariant. */
static inline Entry *applied(Search *s, int32_t cell, int32_t value, int32_t operation) {
    uint64_t key = (uint64_t)cell << 52 | (uint64_t)operation << 26 | value;
    Entry *known = entry_of(&s->effects, key);
    return known->key ? known : learn_effect(s, cell, value, operation, key);
}

/* -- the successors of one state */

/* Where an outcome leads. */
static inline Successor follow(Search *s, int32_t at, const int32_t *row, uint64_t hash) {
    const int32_t *outcome = AT(s->outcomes, int32_t) + at, *pair = outcome + PAIRS + 2 * outcome[WRITES];
    uint64_t change;
    int32_t signs = 0;
    memcpy(&change, outcome + CHANGE, sizeof change);
    for (int left = outcome[EFFECTS]; left--; pair += 2) {
        Entry *effect = applied(s, pair[0], row[pair[0]], pair[1]);
        change += effect->change, signs |= effect->value;
    }
    return (Successor){hash + change, at, signs < 0};
}

/* Changes a row as an outcome says. */
static inline void take(Search *s, int32_t at, int32_t *row) {
    const int32_t *outcome = AT(s->outcomes, int32_t) + at, *pair = outcome + PAIRS;
    for (int left = outcome[WRITES]; left--; pair += 2) row[pair[0]] = pair[1];
    for (int left = outcome[EFFECTS]; left--; pair += 2) row[pair[0]] = applied(s, pair[0], row[pair[0]], pair[1])->value;
}

/* Appends the successors by one group; with `only`, the first that has this flag. Returns their flags. */
static inline int add_group(Search *s, int number, const int32_t *group, const int32_t *row, uint64_t hash, int only) {
    if (group[NEEDED] >= 0 && !passes(s, number, row[group[NEEDED]])) return 0;
    int32_t at = outcomes_of(s, number, group, row), flags = 0;
    for (int left = at < 0 ? 0 : AT(s->outcomes, int32_t)[at++]; left--;) {
        const int32_t *outcome = AT(s->outcomes, int32_t) + at;
        Successor next = (outcome[FLAGS] & only) == only ? follow(s, at, row, hash) : (Successor){hash};
        at += PAIRS + 2 * (outcome[WRITES] + outcome[EFFECTS]);
        if (next.hash == hash) continue;
        next.group = number;
        __builtin_prefetch(&s->seen[next.hash >> 20 & s->seen_mask]);
        *(Successor *)extend(s, &s->successors, sizeof next) = next;
        *byte_at(s, &s->witnessed, outcome[WITNESS]) = 1;
        flags |= outcome[FLAGS];
        if (only) break;
    }
    return flags;
}

/* Appends all successors, by the rules of Search._expand in search.py. Returns the flags of the state. */
static int expand(Search *s, const int32_t *row, uint64_t hash) {
    const int32_t *group;
    int number, flags = 0, patience = 0;
    if (passes(s, s->tested_count - 1, row[s->budget]))
        for (group = s->groups, number = 0; group < s->groups_end; group += SCOPE + group[SCOPE_SIZE], number++)
            if (group[HEARS] && (flags = add_group(s, number, group, row, hash, AT_ONCE))) return flags;
    for (group = s->groups, number = 0; group < s->groups_end; group += SCOPE + group[SCOPE_SIZE], number++) {
        if (group[PATIENCE] > patience && flags & WAITED_FOR) break;
        patience = group[PATIENCE];
        flags |= add_group(s, number, group, row, hash, 0);
    }
    return flags & ~AT_ONCE;
}

/* -- the states that were seen */

static inline uint64_t *slot_of(uint64_t *seen, size_t mask, uint64_t hash) {
    size_t place = hash >> 20 & mask;
    while (seen[place] && (seen[place] | 1) != (hash | 1)) place = (place + 1) & mask;
    return &seen[place];
}

static void grow_seen(Search *s) {
    size_t size = 2 * (s->seen_mask + 1);
    if (bytes_held(s) + size * sizeof *s->seen > s->memory_max) stop(s, "memory");
    uint64_t *larger = checked(s, calloc(size, sizeof *larger));
#ifdef MADV_HUGEPAGE
    madvise((void *)(((uintptr_t)larger + 4095) & ~(uintptr_t)4095), size * sizeof *larger - 4096, MADV_HUGEPAGE);
#endif
    for (size_t place = 0; place <= s->seen_mask; place++)
        if (s->seen[place]) *slot_of(larger, size - 1, s->seen[place]) = s->seen[place];
    free(s->seen);
    s->seen = larger, s->seen_mask = size - 1;
}

static inline int32_t *bucket_of(Search *s, uint64_t hash) { return &s->buckets[hash >> 8 & (OPEN_BUCKETS - 1)]; }

/* The place of a state among the open ones, or -1. */
static int32_t place_of(Search *s, uint64_t hash) {
    int32_t place = *bucket_of(s, hash);
    while (place >= 0 && AT(s->open, Open)[place].hash != hash) place = AT(s->open, Open)[place].below;
    return place;
}

static inline int32_t *row_at(Search *s, size_t place) { return AT(s->rows, int32_t) + place * s->width; }

/* -- the search */

/* Begins with a new state, whose row is the last one. */
static void enter(Search *s, uint64_t hash, int breaks) {
    int32_t place = COUNT(s->open, Open);
    size_t first = COUNT(s->successors, Successor);
    if (breaks || hash == s->wanted) stop(s, "found");
    *slot_of(s->seen, s->seen_mask, hash) = hash | 1;
    if (++s->states * 4 > s->seen_mask * 3) grow_seen(s);
    *(Open *)extend(s, &s->open, sizeof(Open)) = (Open){hash, *bucket_of(s, hash), 0};
    *bucket_of(s, hash) = place;
    AT(s->open, Open)[place].flags = expand(s, row_at(s, place), hash);
    s->edges += COUNT(s->successors, Successor) - first;
    if (COUNT(s->frames, Frame) > s->depth) s->depth = COUNT(s->frames, Frame);
    *(Frame *)extend(s, &s->frames, sizeof(Frame)) = (Frame){place, place, first, first};
    if (s->states % (s->states < TICK ? 512 : TICK) == 0) {
        PyObject *answer = PyObject_CallMethod(s->model, "goes_on", "nnnn", s->states, s->edges, s->depth, bytes_held(s));
        if (!number_from(s, answer)) stop(s, "stopped");
    }
}

/* Hands a component to Python: its rows, hashes and flags, and its edges as (source, target or -1, move). */
static void keep_core(Search *s, int32_t root) {
    int32_t shift = (int32_t)(COUNT(s->core_states, uint64_t) / 2) - root;
    size_t first = COUNT(s->successors, Successor), size = s->width * sizeof(int32_t);
    for (int32_t place = root; place < (int32_t)COUNT(s->open, Open); place++) {
        Open state = AT(s->open, Open)[place];
        memcpy(extend(s, &s->core_rows, size), row_at(s, place), size);
        memcpy(extend(s, &s->core_states, 16), (uint64_t[]){state.hash, state.flags}, 16);
        if (s->keeps_core) expand(s, row_at(s, place), state.hash);
        for (size_t each = first; each < COUNT(s->successors, Successor); each++) {
            Successor next = AT(s->successors, Successor)[each];
            int32_t target = place_of(s, next.hash), move = AT(s->outcomes, int32_t)[next.outcome + MOVE];
            memcpy(extend(s, &s->core_edges, 12), (int32_t[]){place + shift, target < 0 ? -1 : target + shift, move}, 12);
        }
        s->successors.size = first * sizeof(Successor);
    }
}

/* Finishes the component of this root. A behaviour can stay in it if it has a cycle, or if no step is possible. */
static void close_component(Search *s, int32_t root) {
    int32_t count = COUNT(s->open, Open), flags = AT(s->open, Open)[root].flags;
    if (s->keeps_core ? count - root > 1 || !(flags & STEP) : count - root == 1 && !(flags & OWED)) keep_core(s, root);
    while (count-- > root) {
        Open state = AT(s->open, Open)[count];
        *slot_of(s->seen, s->seen_mask, state.hash) = state.hash;
        *bucket_of(s, state.hash) = state.below;
    }
    s->open.size = root * sizeof(Open), s->rows.size = (size_t)root * s->width * sizeof(int32_t);
}

static void run(Search *s) {
    size_t size = s->width * sizeof(int32_t);
    uint64_t hash = 0;
    s->seen = checked(s, calloc(1 << 14, sizeof *s->seen)), s->seen_mask = (1 << 14) - 1;
    s->buckets = memset(checked(s, malloc(OPEN_BUCKETS * sizeof(int32_t))), -1, OPEN_BUCKETS * sizeof(int32_t));
    for (int cell = 0; cell < s->width; cell++) hash += part(cell, 0);
    memset(extend(s, &s->rows, size), 0, size);
    enter(s, hash, 0);
    while (s->frames.size) {
        Frame *frame = AT(s->frames, Frame) + COUNT(s->frames, Frame) - 1;
        if (frame->next == COUNT(s->successors, Successor)) {
            s->successors.size = frame->first * sizeof(Successor), s->frames.size -= sizeof(Frame);
            if (frame->low == frame->place) close_component(s, frame->place);
            else if (frame->low < frame[-1].low) frame[-1].low = frame->low;
            continue;
        }
        Successor next = AT(s->successors, Successor)[frame->next++];
        uint64_t known = *slot_of(s->seen, s->seen_mask, next.hash);
        if (!known) {
            int32_t *after = extend(s, &s->rows, size), *row = row_at(s, frame->place);
            take(s, next.outcome, memcpy(after, row, size));
            enter(s, next.hash, next.breaks);
        } else if (known & 1) {
            int32_t place = place_of(s, next.hash);
            if (place < frame->low) frame->low = place;
        }
    }
    s->ended = "";
}

/* The current path: for each step the row before it, the move, and which of its outcomes. */
static PyObject *path_of(Search *s) {
    PyObject *path = PyList_New(0);
    for (size_t each = 0; path && !strcmp(s->ended, "found") && each < COUNT(s->frames, Frame); each++) {
        Frame frame = AT(s->frames, Frame)[each];
        const int32_t *outcome = AT(s->outcomes, int32_t) + AT(s->successors, Successor)[frame.next - 1].outcome;
        Py_ssize_t size = s->width * sizeof(int32_t);
        PyObject *step = Py_BuildValue("y#ii", row_at(s, frame.place), size, outcome[MOVE], outcome[INDEX]);
        if (!step || PyList_Append(path, step)) Py_CLEAR(path);
        Py_XDECREF(step);
    }
    return path;
}

static PyObject *bytes_of(Buffer *buffer) { return PyBytes_FromStringAndSize(buffer->data, buffer->size); }

/* Drops what one call has gathered, and keeps what it has learned. */
static void begin_anew(Search *s) {
    Buffer *all[] = {&s->successors, &s->frames, &s->open, &s->rows, &s->witnessed, &s->core_rows, &s->core_states, &s->core_edges};
    for (size_t each = 0; each < sizeof all / sizeof *all; each++) free(all[each]->data), *all[each] = (Buffer){0};
    free(s->seen), free(s->buckets);
    s->seen = NULL, s->buckets = NULL, s->seen_mask = s->states = s->edges = s->depth = 0;
}

static void free_search(Search *s) {
    begin_anew(s);
    for (size_t each = 0; s->tested && each < s->tested_count; each++) free(s->tested[each].data);
    free(s->tested), free(s->steps.entries), free(s->effects.entries), free(s->outcomes.data), free(s->groups), free(s);
}

static void destroy(PyObject *capsule) { free_search(PyCapsule_GetPointer(capsule, "tables")); }

static PyObject *tables(PyObject *module, PyObject *arguments) {
    const char *groups;
    Py_ssize_t size;
    int width, budget;
    if (!PyArg_ParseTuple(arguments, "y#ii", &groups, &size, &width, &budget)) return NULL;
    Search *s = calloc(1, sizeof(Search));
    if (!s) return PyErr_NoMemory();
    s->width = width, s->budget = budget, s->tested_count = 1;
    if ((s->groups = malloc(size))) s->groups_end = (int32_t *)((char *)memcpy(s->groups, groups, size) + size);
    for (const int32_t *group = s->groups; group < s->groups_end; group += SCOPE + group[SCOPE_SIZE]) s->tested_count++;
    s->tested = calloc(s->tested_count, sizeof(Buffer));
    s->steps = (Memo){calloc(1024, sizeof(Entry)), 1023}, s->effects = (Memo){calloc(1024, sizeof(Entry)), 1023};
    int has_memory = s->groups && s->tested && s->steps.entries && s->effects.entries;
    PyObject *capsule = has_memory ? PyCapsule_New(s, "tables", destroy) : PyErr_NoMemory();
    if (!capsule) free_search(s);
    return capsule;
}

static PyObject *search(PyObject *module, PyObject *arguments) {
    PyObject *capsule = PyTuple_GetItem(arguments, 0), *result = NULL;
    Search *const s = capsule ? PyCapsule_GetPointer(capsule, "tables") : NULL;
    if (!s || !PyArg_ParseTuple(arguments, "OOpnK", &capsule, &s->model, &s->keeps_core, &s->memory_max, &s->wanted)) return NULL;
    if (!setjmp(s->stop)) run(s);
    if (s->ended)
        result = Py_BuildValue("snnnnNNNNN", s->ended, s->states, s->edges, s->depth, bytes_held(s), path_of(s),
                               bytes_of(&s->witnessed), bytes_of(&s->core_rows), bytes_of(&s->core_states), bytes_of(&s->core_edges));
    begin_anew(s);
    return result;
}

/* Gathers (parent, witness, group) and the row of each successor, and the flags of each state. */
static void expand_all(Search *s, const int32_t *rows, int32_t count) {
    size_t size = s->width * sizeof(int32_t);
    s->seen = checked(s, calloc(1, sizeof *s->seen));
    for (int32_t parent = 0; parent < count; parent++, rows += s->width, s->successors.size = 0) {
        int32_t flags = expand(s, rows, 0);
        memcpy(extend(s, &s->core_states, sizeof flags), &flags, sizeof flags);
        for (size_t each = 0; each < COUNT(s->successors, Successor); each++) {
            Successor next = AT(s->successors, Successor)[each];
            memcpy(extend(s, &s->core_edges, 12), (int32_t[]){parent, AT(s->outcomes, int32_t)[next.outcome + WITNESS], next.group}, 12);
            take(s, next.outcome, memcpy(extend(s, &s->core_rows, size), rows, size));
        }
    }
    s->ended = "";
}

static PyObject *expand_block(PyObject *module, PyObject *arguments) {
    PyObject *capsule = PyTuple_GetItem(arguments, 0), *result = NULL;
    Search *const s = capsule ? PyCapsule_GetPointer(capsule, "tables") : NULL;
    const char *rows;
    Py_ssize_t size;
    int forgets;
    if (!s || !PyArg_ParseTuple(arguments, "OOy#p", &capsule, &s->model, &rows, &size, &forgets)) return NULL;
    if (forgets) memset(s->effects.entries, 0, (s->effects.mask + 1) * sizeof(Entry)), s->effects.count = 0;
    if (!setjmp(s->stop)) expand_all(s, (const int32_t *)rows, size / sizeof(int32_t) / s->width);
    if (s->ended && *s->ended) PyErr_NoMemory();
    else if (s->ended) result = Py_BuildValue("NNN", bytes_of(&s->core_edges), bytes_of(&s->core_rows), bytes_of(&s->core_states));
    begin_anew(s);
    return result;
}

static PyMethodDef methods[] = {
    {"tables", tables, METH_VARARGS, "tables(groups, width, budget): what the other two learn and share."},
    {"search", search, METH_VARARGS, "search(tables, model, keeps_core, memory, wanted): see Pass in depth_first.py."},
    {"expand", expand_block, METH_VARARGS, "expand(tables, model, rows, forgets_effects): see Expander in native.py."},
    {NULL},
};
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, "_search", "The explorer's inner loops.", -1, methods};

PyMODINIT_FUNC PyInit__search(void) { return PyModule_Create(&definition); }

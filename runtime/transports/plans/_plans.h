/* A copy plan in native code: checked once, and then expanded a batch at a time without the GIL (plan.py). */

#include <pthread.h>

typedef struct { int64_t start, end, address; } Region;
typedef struct { const Region *regions; size_t count; } Space;
typedef struct { const int64_t *at; size_t count; } Column;
typedef struct { Column planes, pages, slices; long long stride; } Lattice;
typedef struct { Lattice source, target; long long nbytes; } Grid;

typedef struct {
    PyObject *arguments; /* owns all columns and tables */
    Space ours, theirs;
    int64_t total, ranges;
    pthread_mutex_t lock; /* of the position, which two connections share */
    size_t grid, plane, page, slice;
    int64_t within, left;
    size_t grid_count;
    Grid grids[];
} Plan;

/* The region that holds a range whole, or NULL. */
static const Region *region_of(Space space, int64_t offset, int64_t nbytes) {
    size_t low = 0, high = space.count;
    while (low < high) {
        size_t middle = (low + high) / 2;
        const Region *region = &space.regions[middle];
        if (offset < region->start) high = middle;
        else if (offset >= region->end) low = middle + 1;
        else return 0 < nbytes && nbytes <= region->end - offset ? region : NULL;
    }
    return NULL;
}

static int to_column(PyObject *bytes, void *into) {
    char *start;
    Py_ssize_t size;
    if (PyBytes_AsStringAndSize(bytes, &start, &size)) return 0;
    *(Column *)into = (Column){(const int64_t *)start, size / sizeof(int64_t)};
    return 1;
}

static int to_space(PyObject *bytes, void *into) {
    Column table;
    if (!to_column(bytes, &table)) return 0;
    *(Space *)into = (Space){(const Region *)table.at, table.count / 3};
    return 1;
}

static int to_lattice(PyObject *fields, void *into) {
    Lattice *side = into;
    return PyArg_ParseTuple(fields, "O&O&LO&", to_column, &side->planes, to_column, &side->pages, &side->stride,
                            to_column, &side->slices);
}

static void bounds_of(Column column, int64_t *low, int64_t *high) {
    *low = INT64_MAX, *high = INT64_MIN;
    for (size_t i = 0; i < column.count; i++) *low = Py_MIN(*low, column.at[i]), *high = Py_MAX(*high, column.at[i]);
}

/* Every range of a plane is in one region if the span from the plane's start to its last range is. */
static int lattice_fits(const Lattice *side, int64_t nbytes, Space space) {
    int64_t first_page, last_page, first_slice, last_slice, span;
    bounds_of(side->pages, &first_page, &last_page);
    bounds_of(side->slices, &first_slice, &last_slice);
    if (nbytes <= 0 || side->stride < 0 || first_page < 0 || first_slice < 0 ||
        __builtin_mul_overflow(last_page, side->stride, &span) || __builtin_add_overflow(span, last_slice, &span) ||
        __builtin_add_overflow(span, nbytes, &span))
        return 0;
    for (size_t i = 0; i < side->planes.count; i++)
        if (!region_of(space, side->planes.at[i], span)) return 0;
    return 1;
}

/* Is every range inside the regions of both sides? Also counts them and their bytes. */
static int plan_fits(Plan *plan) {
    for (const Grid *grid = plan->grids; grid < plan->grids + plan->grid_count; grid++) {
        const Lattice *ours = &grid->source, *theirs = &grid->target;
        int64_t ranges, nbytes;
        if (ours->planes.count != theirs->planes.count || ours->pages.count != theirs->pages.count ||
            ours->slices.count != theirs->slices.count ||
            __builtin_mul_overflow(ours->planes.count, ours->pages.count, &ranges) ||
            __builtin_mul_overflow(ranges, ours->slices.count, &ranges) || ranges == 0 ||
            !lattice_fits(ours, grid->nbytes, plan->ours) || !lattice_fits(theirs, grid->nbytes, plan->theirs) ||
            __builtin_mul_overflow(ranges, grid->nbytes, &nbytes) ||
            __builtin_add_overflow(plan->total, nbytes, &plan->total))
            return 0;
        plan->ranges += ranges;
    }
    plan->left = plan->total;
    return 1;
}

static inline int64_t start_of(const Plan *plan, const Lattice *side) {
    return side->planes.at[plan->plane] + (side->pages.at[plan->page] * side->stride + side->slices.at[plan->slice]);
}

static inline void advance(Plan *plan) {
    plan->within = 0;
    const Lattice *shape = &plan->grids[plan->grid].source;
    if (++plan->slice < shape->slices.count) return;
    plan->slice = 0;
    if (++plan->page < shape->pages.count) return;
    plan->page = 0;
    if (++plan->plane < shape->planes.count) return;
    plan->plane = 0, plan->grid++;
}

/* Take the next ranges: source addresses, target offsets and lengths. Returns how many. Ranges that follow each other
   on both sides are joined, within one region. */
static size_t take(Plan *plan, size_t ranges_max, int64_t bytes_max, int64_t *sources, int64_t *targets, int64_t *lengths) {
    size_t count = 0;
    const Region *ours = NULL, *theirs = NULL;
    pthread_mutex_lock(&plan->lock);
    while (plan->left > 0 && bytes_max > 0) {
        const Grid *grid = &plan->grids[plan->grid];
        int64_t source = start_of(plan, &grid->source) + plan->within, target = start_of(plan, &grid->target) + plan->within;
        int64_t rest = grid->nbytes - plan->within, nbytes = Py_MIN(rest, bytes_max);
        int may_join = count > 0;
        if (!ours || source < ours->start || source >= ours->end) ours = region_of(plan->ours, source, rest), may_join = 0;
        if (!theirs || target < theirs->start || target >= theirs->end)
            theirs = region_of(plan->theirs, target, rest), may_join = 0;
        source += ours->address - ours->start;
        if (may_join && sources[count - 1] + lengths[count - 1] == source && targets[count - 1] + lengths[count - 1] == target)
            lengths[count - 1] += nbytes;
        else if (count == ranges_max) break;
        else sources[count] = source, targets[count] = target, lengths[count++] = nbytes;
        bytes_max -= nbytes, plan->left -= nbytes, plan->within += nbytes;
        if (nbytes == rest) advance(plan);
    }
    pthread_mutex_unlock(&plan->lock);
    return count;
}

static int to_plan(PyObject *capsule, void *into) {
    return (*(Plan **)into = PyCapsule_GetPointer(capsule, "plan")) != NULL;
}

static void free_plan(PyObject *capsule) {
    Plan *plan = PyCapsule_GetPointer(capsule, "plan");
    pthread_mutex_destroy(&plan->lock);
    Py_DECREF(plan->arguments);
    PyMem_Free(plan);
}

static PyObject *check_plan(PyObject *module, PyObject *arguments) {
    Plan given = {0};
    PyObject *grids;
    if (!PyArg_ParseTuple(arguments, "O!O&O&", &PyTuple_Type, &grids, to_space, &given.ours, to_space, &given.theirs))
        return NULL;
    given.grid_count = PyTuple_Size(grids);
    Plan *plan = PyMem_Malloc(sizeof(Plan) + given.grid_count * sizeof(Grid));
    if (plan == NULL) return PyErr_NoMemory();
    *plan = given;
    PyObject *capsule = PyCapsule_New(plan, "plan", free_plan);
    if (capsule == NULL) return PyMem_Free(plan), NULL;
    plan->arguments = Py_NewRef(arguments);
    pthread_mutex_init(&plan->lock, NULL);
    for (size_t i = 0; i < plan->grid_count; i++) {
        Grid *grid = &plan->grids[i];
        if (!PyArg_ParseTuple(PyTuple_GetItem(grids, i), "O&O&L", to_lattice, &grid->source, to_lattice, &grid->target,
                              &grid->nbytes)) {
            Py_DECREF(capsule);
            return NULL;
        }
    }
    if (plan_fits(plan)) return capsule;
    Py_DECREF(capsule);
    return Py_NewRef(Py_None); /* Py_RETURN_NONE of Python 3.12 omits the reference that 3.11 counts. */
}

static PyObject *plan_left(PyObject *module, PyObject *capsule) {
    Plan *plan;
    if (!to_plan(capsule, &plan)) return NULL;
    pthread_mutex_lock(&plan->lock);
    int64_t left = plan->left;
    pthread_mutex_unlock(&plan->lock);
    return PyLong_FromLongLong(left);
}

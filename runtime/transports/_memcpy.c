/* Many ranges of host memory copied in one call: memcpy.py says what it does, and does the same without a compiler. */

#define Py_LIMITED_API 0x030B0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>
#ifdef __SSE2__
#include <emmintrin.h>
#endif

typedef struct { int64_t start, end, address; } Region;
typedef struct { char *target, *source; int64_t nbytes; } Range;

enum { LINE = 64, STEP = 2 * LINE, LONG_RANGE = 16384 };

/* Where a range begins; NULL unless one region of this table holds it whole. */
static char *address_of(const Region *regions, Py_ssize_t table_bytes, int64_t offset, int64_t nbytes) {
    size_t low = 0, high = table_bytes / sizeof(Region);
    while (low < high) {
        size_t middle = (low + high) / 2;
        Region region = regions[middle];
        if (offset < region.start) high = middle;
        else if (offset >= region.end) low = middle + 1;
        else return 0 < nbytes && nbytes <= region.end - offset ? (char *)region.address + (offset - region.start) : NULL;
    }
    return NULL;
}

#ifdef __SSE2__
static inline void stream_line(char *target, const char *source) {
    __m128i line[4], *to = (__m128i *)target;
    __builtin_prefetch(source + 2 * STEP);
    for (int i = 0; i < 4; i++) line[i] = _mm_loadu_si128((const __m128i *)source + i);
    for (int i = 0; i < 4; i++) _mm_stream_si128(to + i, line[i]);
}
#endif

/* Copy with non-temporal stores, which do not read the target first. Four quarters in turn keep the memory busy. */
static void copy_past_caches(char *target, const char *source, int64_t nbytes) {
    int64_t done = 0;
#ifdef __SSE2__
    if (nbytes >= LONG_RANGE) {
        done = -(uintptr_t)target % LINE;
        memcpy(target, source, done);
        int64_t quarter = (nbytes - done) / (4 * STEP) * STEP;
        for (int64_t first = done; first < done + quarter; first += STEP)
            for (int64_t at = first; at < done + 4 * quarter; at += quarter) {
                stream_line(target + at, source + at);
                stream_line(target + at + LINE, source + at + LINE);
            }
        done += 4 * quarter;
        _mm_sfence(); /* else they may become visible after the word that they are placed */
    }
#endif
    memcpy(target + done, source + done, nbytes - done);
}

static PyObject *copy(PyObject *module, PyObject *arguments) {
    const int64_t *source, *target, *nbytes;
    const Region *ours, *theirs;
    Py_ssize_t sizes[5];
    int is_long;
    if (!PyArg_ParseTuple(arguments, "y#y#y#y#y#p", &source, &sizes[0], &target, &sizes[1], &nbytes, &sizes[2],
                          &ours, &sizes[3], &theirs, &sizes[4], &is_long))
        return NULL;
    size_t count = sizes[0] / sizeof(int64_t);
    Range *ranges = PyMem_Calloc(count, sizeof(Range));
    if (ranges == NULL) return PyErr_NoMemory();
    int fits = sizes[0] == sizes[1] && sizes[0] == sizes[2];
    for (size_t i = 0; fits && i < count; i++) {
        ranges[i].nbytes = nbytes[i];
        ranges[i].target = address_of(theirs, sizes[4], target[i], nbytes[i]);
        ranges[i].source = address_of(ours, sizes[3], source[i], nbytes[i]);
        fits = ranges[i].target && ranges[i].source;
    }
    if (fits && is_long) {
        Py_BEGIN_ALLOW_THREADS
        for (size_t i = 0; i < count; i++) copy_past_caches(ranges[i].target, ranges[i].source, ranges[i].nbytes);
        Py_END_ALLOW_THREADS
    } else if (fits) {
        for (size_t i = 0; i < count; i++) memcpy(ranges[i].target, ranges[i].source, ranges[i].nbytes);
    }
    PyMem_Free(ranges);
    return PyBool_FromLong(fits);
}

static PyMethodDef functions[] = {{"copy", copy, METH_VARARGS, NULL}, {NULL}};
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_memcpy", .m_methods = functions};

PyMODINIT_FUNC PyInit__memcpy(void) { return PyModuleDef_Init(&definition); }

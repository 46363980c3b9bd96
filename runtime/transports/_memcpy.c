/* Many ranges of host memory copied, sent or received in one call. memcpy.py documents the functions, and has
   replacements for installations without a compiler. */

#define Py_LIMITED_API 0x030B0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <errno.h>
#include <poll.h>
#include <stdint.h>
#include <string.h>
#include <sys/socket.h>
#ifdef __x86_64__
#include <immintrin.h>
#endif

typedef struct { int64_t start, end, address; } Region;
typedef struct { char *target, *source; int64_t nbytes; } Range;

enum { LINE = 64, STEP = 2 * LINE, LONG_RANGE = 8192, BYTES_AHEAD = 512, RANGES_AHEAD = 8 };
enum { CALL_RANGES = 1024, CALL_BYTES = 2 << 20, IDLE_MS = 20 };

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

#ifdef __x86_64__
/* One sequential stream. Several interleaved streams are three times slower on some AMD processors. */
__attribute__((target("avx"))) static void stream_lines(char *target, const char *source, int64_t nbytes) {
    for (int64_t at = 0; at < nbytes; at += STEP) {
        __m256i lines[4];
        __builtin_prefetch(source + at + BYTES_AHEAD);
        __builtin_prefetch(source + at + BYTES_AHEAD + LINE);
        for (int i = 0; i < 4; i++) lines[i] = _mm256_loadu_si256((const __m256i *)(source + at) + i);
        for (int i = 0; i < 4; i++) _mm256_stream_si256((__m256i *)(target + at) + i, lines[i]);
    }
    _mm_sfence(); /* or the bytes may become visible after the report that they are placed */
}
#endif

/* Copy with non-temporal stores, which do not read the target first. memcpy uses them only for many megabytes. */
static void copy_past_caches(char *target, const char *source, int64_t nbytes) {
    int64_t done = 0;
#ifdef __x86_64__
    if (nbytes >= LONG_RANGE && __builtin_cpu_supports("avx")) {
        int64_t head = -(uintptr_t)target % LINE, body = (nbytes - head) / STEP * STEP;
        memcpy(target, source, head);
        stream_lines(target + head, source + head, body);
        done = head + body;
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
        for (size_t i = 0; i < count; i++) {
            if (i + RANGES_AHEAD < count && ranges[i + RANGES_AHEAD].nbytes < LONG_RANGE) {
                __builtin_prefetch(ranges[i + RANGES_AHEAD].source);
                __builtin_prefetch(ranges[i + RANGES_AHEAD].target, 1);
            }
            copy_past_caches(ranges[i].target, ranges[i].source, ranges[i].nbytes);
        }
        Py_END_ALLOW_THREADS
    } else if (fits) {
        for (size_t i = 0; i < count; i++) memcpy(ranges[i].target, ranges[i].source, ranges[i].nbytes);
    }
    PyMem_Free(ranges);
    return PyBool_FromLong(fits);
}

/* Send or receive ranges from byte `done` on. Returns the new `done`, or the negated errno. */
static int64_t move(int file, int sends, const int64_t *address, const int64_t *nbytes, size_t count, int64_t done,
                    const volatile char *stop) {
    struct iovec pieces[CALL_RANGES];
    struct pollfd watched = {file, sends ? POLLOUT : POLLIN, 0};
    size_t first = 0;
    int64_t within = done;
    for (int idle_ms = 0; !*stop && idle_ms < IDLE_MS;) {
        while (first < count && within >= nbytes[first]) within -= nbytes[first++];
        if (first == count) break;
        struct msghdr message = {.msg_iov = pieces};
        int64_t total = 0;
        for (size_t i = first; i < count && i < first + CALL_RANGES && total < CALL_BYTES; i++) {
            int64_t skip = i == first ? within : 0, length = Py_MIN(nbytes[i] - skip, CALL_BYTES);
            pieces[message.msg_iovlen++] = (struct iovec){(char *)address[i] + skip, length};
            total += length;
        }
        ssize_t moved = sends ? sendmsg(file, &message, MSG_DONTWAIT | MSG_NOSIGNAL) : recvmsg(file, &message, MSG_DONTWAIT);
        if (moved > 0) done += moved, within += moved, idle_ms = 0;
        else if (moved == 0) return -ECONNRESET;
        else if (errno == EAGAIN || errno == EINTR) idle_ms += poll(&watched, 1, 1) <= 0;
        else return -errno;
    }
    return done;
}

static PyObject *stream(PyObject *module, PyObject *arguments) {
    const int64_t *address, *nbytes;
    Py_ssize_t sizes[2];
    Py_buffer stop;
    long long done;
    int file, sends;
    if (!PyArg_ParseTuple(arguments, "ipy#y#Ly*", &file, &sends, &address, &sizes[0], &nbytes, &sizes[1], &done, &stop))
        return NULL;
    int fits = sizes[0] == sizes[1] && stop.len > 0 && done >= 0;
    Py_BEGIN_ALLOW_THREADS
    done = fits ? move(file, sends, address, nbytes, sizes[0] / sizeof(int64_t), done, stop.buf) : -EINVAL;
    Py_END_ALLOW_THREADS
    PyBuffer_Release(&stop);
    if (done >= 0) return PyLong_FromLongLong(done);
    errno = -done;
    return PyErr_SetFromErrno(PyExc_OSError);
}

static PyMethodDef functions[] = {{"copy", copy, METH_VARARGS, NULL}, {"stream", stream, METH_VARARGS, NULL}, {NULL}};
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_memcpy", .m_methods = functions};

PyMODINIT_FUNC PyInit__memcpy(void) { return PyModuleDef_Init(&definition); }

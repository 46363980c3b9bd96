/* Many ranges of host memory copied, sent or received in one call. memcpy.py and plan.py document the functions,
   and have replacements for installations without a compiler. */

#define Py_LIMITED_API 0x030B0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <errno.h>
#include <poll.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#ifdef __x86_64__
#include <immintrin.h>
#endif

#include "_plans.h"

typedef struct { char *target, *source; int64_t nbytes; } Range;

enum { LINE = 64, STEP = 2 * LINE, LONG_RANGE = 8192, BYTES_AHEAD = 512, RANGES_AHEAD = 8 };
enum { CALL_RANGES = 1024, CALL_BYTES = 2 << 20, IDLE_MS = 20 };
enum { BATCH_RANGES = 1024, BATCH_BYTES = 4 << 20, BATCHES_UNWATCHED = 16, PAGES_WITH_GIL = 8192 };
enum { HEAD_PIECES = 5, HEAD_BYTES = 32, CALL_FRAMES = 256, HEARD_BYTES = 1 << 14 };

/* Where a range begins; NULL unless one region holds it whole. */
static char *address_of(Space space, int64_t offset, int64_t nbytes) {
    const Region *region = region_of(space, offset, nbytes);
    return region ? (char *)region->address + (offset - region->start) : NULL;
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

static void copy_long(const Range *ranges, size_t count) {
    for (size_t i = 0; i < count; i++) {
        if (i + RANGES_AHEAD < count && ranges[i + RANGES_AHEAD].nbytes < LONG_RANGE) {
            __builtin_prefetch(ranges[i + RANGES_AHEAD].source);
            __builtin_prefetch(ranges[i + RANGES_AHEAD].target, 1);
        }
        copy_past_caches(ranges[i].target, ranges[i].source, ranges[i].nbytes);
    }
}

/* Returns 1 at the end of the plan or after `stop`, 0 if the watched socket is readable, and -1 for a bad mapping. */
static int copy_batches(Plan *plan, Space mapped, int file, const volatile char *stop, int is_long) {
    int64_t sources[BATCH_RANGES], targets[BATCH_RANGES], lengths[BATCH_RANGES];
    Range ranges[BATCH_RANGES];
    struct pollfd watched = {file, POLLIN, 0};
    for (size_t batch = 0; !*stop; batch++) {
        if (file >= 0 && batch % BATCHES_UNWATCHED == 0 && poll(&watched, 1, 0) > 0) return 0;
        size_t count = take(plan, BATCH_RANGES, BATCH_BYTES, sources, targets, lengths);
        if (count == 0) break;
        for (size_t i = 0; i < count; i++) {
            ranges[i] = (Range){address_of(mapped, targets[i], lengths[i]), (char *)sources[i], lengths[i]};
            if (ranges[i].target == NULL) return -1;
        }
        if (is_long) copy_long(ranges, count);
        else for (size_t i = 0; i < count; i++) memcpy(ranges[i].target, ranges[i].source, ranges[i].nbytes);
    }
    return 1;
}

static PyObject *copy(PyObject *module, PyObject *arguments) {
    static const char never = 0;
    Plan *plan;
    int is_long;
    if (!PyArg_ParseTuple(arguments, "O&p", to_plan, &plan, &is_long)) return NULL;
    PyThreadState *released = is_long ? PyEval_SaveThread() : NULL;
    copy_batches(plan, plan->theirs, -1, &never, is_long);
    if (released) PyEval_RestoreThread(released);
    return Py_NewRef(Py_None);
}

static PyObject *copy_plan(PyObject *module, PyObject *arguments) {
    Plan *plan;
    Space mapped;
    Py_buffer stop;
    int file, found = -1;
    if (!PyArg_ParseTuple(arguments, "O&O&iy*", to_plan, &plan, to_space, &mapped, &file, &stop)) return NULL;
    Py_BEGIN_ALLOW_THREADS
    if (stop.len > 0) found = copy_batches(plan, mapped, file, stop.buf, 1);
    Py_END_ALLOW_THREADS
    PyBuffer_Release(&stop);
    return found < 0 ? PyErr_Format(PyExc_ValueError, "a range is in no mapped region") : PyBool_FromLong(found);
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

/* A frame as pieces to send: five for its head, two of which are the columns themselves, and then its ranges. */
typedef struct { int64_t *addresses, *lengths, *targets, total, done; unsigned char *head; size_t count; } Frame;

/* The owner's answers, as they have arrived. Those before `counted` have placed their frames. */
typedef struct { unsigned char bytes[HEARD_BYTES]; size_t size, counted; long long unanswered; } Heard;

static unsigned char *put_number(unsigned char *at, unsigned char mark, uint64_t number, int nbytes) {
    *at++ = mark;
    while (nbytes--) *at++ = number >> 8 * nbytes;
    return at;
}

/* Write the head of a frame whose ranges are in place: its length, and tcp_owner.Frame in MessagePack. */
static void pack_frame(Frame *frame, size_t ranges, uint64_t number, const char *room, size_t room_bytes) {
    int64_t column = ranges * sizeof(int64_t);
    unsigned char *first = frame->head, *at = first + 4;
    *at++ = 0x95; /* an array of five */
    at = put_number(at, 0xcf, number, 8);
    memcpy(at, room, room_bytes);
    unsigned char *second = put_number(at + room_bytes, 0xc6, column, 4), *third = put_number(second, 0xc6, column, 4);
    unsigned char *end = put_number(third, 0xc4, 0, 1);
    uint32_t length = end - first - 4 + 2 * column;
    for (int i = 0; i < 4; i++) first[i] = length >> 8 * i;
    const void *pieces[HEAD_PIECES] = {first, frame->targets, second, frame->lengths + HEAD_PIECES, third};
    int64_t lengths[HEAD_PIECES] = {second - first, column, third - second, column, end - third};
    for (int i = 0; i < HEAD_PIECES; i++) frame->addresses[i] = (intptr_t)pieces[i], frame->lengths[i] = lengths[i];
    frame->count = HEAD_PIECES + ranges, frame->total = frame->done = 0;
    for (size_t i = 0; i < frame->count; i++) frame->total += frame->lengths[i];
}

/* Receive the answers that have arrived. False if Python must look: at a refusal, an error or a full buffer. */
static int hear(Heard *heard, int file) {
    ssize_t got = recv(file, heard->bytes + heard->size, HEARD_BYTES - heard->size, MSG_DONTWAIT);
    if (got <= 0) return got < 0 && (errno == EAGAIN || errno == EINTR);
    heard->size += got;
    while (heard->size - heard->counted >= 6) {
        const unsigned char *at = heard->bytes + heard->counted;
        if (at[1] || at[2] || at[3] || at[5] != 0xc0 /* the refusal is nil */) return 0;
        if (heard->size - heard->counted < 4u + at[0]) break;
        heard->counted += 4 + at[0], heard->unanswered--;
    }
    return heard->size < HEARD_BYTES;
}

static PyObject *send_plan(PyObject *module, PyObject *arguments) {
    static const char never = 0; /* a frame that was begun is sent to its end, or the connection is lost */
    Plan *plan;
    Heard heard;
    Py_buffer stop;
    const char *room, *before;
    Py_ssize_t room_bytes, before_bytes, ranges_max;
    long long number, bytes_max;
    int file, waits, frames = 0, error = 0;
    if (!PyArg_ParseTuple(arguments, "O&iy#LnLy#Lpy*", to_plan, &plan, &file, &room, &room_bytes, &number, &ranges_max,
                          &bytes_max, &before, &before_bytes, &heard.unanswered, &waits, &stop))
        return NULL;
    PyObject *buffer = NULL;
    size_t ranges = Py_MIN(ranges_max, plan->ranges), slots = HEAD_PIECES + ranges;
    if (ranges_max < 1 || bytes_max < 1 || stop.len < 1 || before_bytes >= HEARD_BYTES)
        PyErr_Format(PyExc_ValueError, "a limit is not positive, or an answer is too long");
    else buffer = PyBytes_FromStringAndSize(NULL, 3 * slots * sizeof(int64_t) + HEAD_BYTES + room_bytes);
    if (buffer == NULL) return PyBuffer_Release(&stop), NULL;
    int64_t *columns = (int64_t *)PyBytes_AsString(buffer);
    Frame frame = {columns, columns + slots, columns + 2 * slots, .head = (unsigned char *)(columns + 3 * slots)};
    memcpy(heard.bytes, before, before_bytes);
    heard.size = before_bytes, heard.counted = 0;

    Py_BEGIN_ALLOW_THREADS
    const volatile char *is_stopped = stop.buf;
    struct pollfd watched = {file, POLLIN, 0};
    int goes_on = 1;
    while (goes_on && !*is_stopped) {
        size_t count = take(plan, ranges, bytes_max, frame.addresses + HEAD_PIECES, frame.targets, frame.lengths + HEAD_PIECES);
        if (count == 0) break;
        pack_frame(&frame, count, number + frames++, room, room_bytes);
        heard.unanswered++;
        frame.done = move(file, 1, frame.addresses, frame.lengths, frame.count, 0, &never);
        if (frame.done < 0) error = -frame.done;
        goes_on = frame.done == frame.total && hear(&heard, file) && frames < CALL_FRAMES;
    }
    while (goes_on && waits && heard.unanswered > 0 && !*is_stopped)
        goes_on = poll(&watched, 1, IDLE_MS) > 0 && hear(&heard, file);
    Py_END_ALLOW_THREADS

    PyBuffer_Release(&stop);
    Py_ssize_t unsent = error || frame.done == frame.total ? 0 : frame.count;
    return Py_BuildValue("iy#iNnnL", frames, heard.bytes, (Py_ssize_t)heard.size, error, buffer, (Py_ssize_t)slots, unsent,
                         (long long)frame.done);
}

/* rows[p] + columns[n], row by row, of two int64 arrays: as a list, or as the bytes of an int32 array. */
static PyObject *sums(PyObject *module, PyObject *arguments) {
    const int64_t *rows, *columns;
    Py_ssize_t height, width;
    int as_list;
    if (!PyArg_ParseTuple(arguments, "y#y#p", &rows, &height, &columns, &width, &as_list)) return NULL;
    height /= sizeof *rows, width /= sizeof *columns;
    PyObject *all = as_list ? PyList_New(height * width) : PyBytes_FromStringAndSize(NULL, height * width * 4);
    if (!all) return NULL;
    int32_t *packed = as_list ? NULL : (int32_t *)PyBytes_AsString(all);
    for (Py_ssize_t row = 0; row < height; row++) {
        for (Py_ssize_t at = 0; packed && at < width; at++) packed[row * width + at] = rows[row] + columns[at];
        for (Py_ssize_t at = 0; as_list && at < width; at++) {
            PyObject *sum = PyLong_FromLongLong(rows[row] + columns[at]);
            if (!sum || PyList_SetItem(all, row * width + at, sum)) {
                Py_DECREF(all);
                return NULL;
            }
        }
    }
    return all;
}

typedef struct { int64_t ours, theirs; } Pair;

static int by_their_page(const void *first, const void *second) {
    int64_t one = ((const Pair *)first)->theirs, other = ((const Pair *)second)->theirs;
    return (one > other) - (one < other);
}

static PyObject *page_runs(PyObject *module, PyObject *arguments) {
    Column ours, theirs;
    long long our_stride, their_stride, nbytes;
    if (!PyArg_ParseTuple(arguments, "O&O&LLL", to_column, &ours, to_column, &theirs, &our_stride, &their_stride, &nbytes))
        return NULL;
    size_t count = Py_MIN(ours.count, theirs.count), runs = 0;
    Pair *pairs = PyMem_Malloc(count * (sizeof(Pair) + 5 * sizeof(int64_t)));
    if (pairs == NULL) return PyErr_NoMemory();
    int64_t *our_pages = (int64_t *)(pairs + count), *their_pages = our_pages + count;
    int64_t *our_starts = their_pages + count, *their_starts = our_starts + count, *lengths = their_starts + count;
    int is_sorted = 1; /* as the pages of a buffer are */
    for (size_t i = 0; i < count; i++) {
        pairs[i] = (Pair){ours.at[i], theirs.at[i]};
        is_sorted &= i == 0 || theirs.at[i - 1] <= theirs.at[i];
    }
    if (!is_sorted) {
        PyThreadState *released = count > PAGES_WITH_GIL ? PyEval_SaveThread() : NULL;
        qsort(pairs, count, sizeof(Pair), by_their_page);
        if (released) PyEval_RestoreThread(released);
    }
    int is_dense = our_stride == nbytes && their_stride == nbytes;
    for (size_t i = 0; i < count; i++) {
        our_pages[i] = pairs[i].ours, their_pages[i] = pairs[i].theirs;
        if (is_dense && i && our_pages[i] == our_pages[i - 1] + 1 && their_pages[i] == their_pages[i - 1] + 1)
            lengths[runs - 1] += nbytes;
        else our_starts[runs] = our_pages[i] * our_stride, their_starts[runs] = their_pages[i] * their_stride, lengths[runs++] = nbytes;
    }
    Py_ssize_t all = count * sizeof(int64_t), joined = runs * sizeof(int64_t);
    PyObject *found = Py_BuildValue("y#y#y#y#y#", our_pages, all, their_pages, all, our_starts, joined, their_starts, joined,
                                    lengths, joined);
    PyMem_Free(pairs);
    return found;
}

static PyMethodDef functions[] = {
    {"copy", copy, METH_VARARGS, NULL},           {"stream", stream, METH_VARARGS, NULL},
    {"check_plan", check_plan, METH_VARARGS, NULL}, {"plan_left", plan_left, METH_O, NULL},
    {"copy_plan", copy_plan, METH_VARARGS, NULL}, {"send_plan", send_plan, METH_VARARGS, NULL},
    {"sums", sums, METH_VARARGS, NULL},           {"page_runs", page_runs, METH_VARARGS, NULL},
    {NULL},
};
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_memcpy", .m_methods = functions};

PyMODINIT_FUNC PyInit__memcpy(void) { return PyModuleDef_Init(&definition); }

/* Streams and events. One thread performs the copies between processes, which a test can stop or fail.

Destroying a stream neither waits for its work nor cancels it. */
#include "mock.h"
#include <sched.h>
#include <semaphore.h>

enum { TEST_BYTES_MAX = 128 }; /* shorter copies are kvpoll's tests of a path, which no fault is meant for */

struct Stream { _Atomic long launched, finished; };
struct Event { Stream *stream; long reached_at; };
typedef void Callback(Stream *, int, void *);
typedef struct Work { Stream *stream; Pointer to, from; size_t size; Callback *callback; void *argument; struct Work *next; } Work;

static Stream default_stream;
static Work *first, **last = &first;
static sem_t waiting;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

static Stream *named(Stream *stream) { return (uintptr_t)stream < 4096 ? &default_stream : stream; }

static void *copy_engine(void *unused) {
    for (;;) {
        if (sem_wait(&waiting)) continue;
        pthread_mutex_lock(&lock);
        Work *work = first;
        if (!(first = work->next)) last = &first;
        pthread_mutex_unlock(&lock);
        if (work->size > TEST_BYTES_MAX) {
            while (mock_state.copies_left == 0) usleep(500);
            if (mock_state.copies_left > 0) mock_state.copies_left--;
            mock_state.peer_bytes += work->size;
        }
        if (work->callback) work->callback(work->stream, SUCCESS, work->argument);
        else copy_now(work->to, work->from, work->size);
        work->stream->finished++;
        mock_state.queued--;
        free(work);
    }
    return NULL;
}

static void start_copy_engine(void) {
    pthread_t thread;
    sem_init(&waiting, 0, 0);
    pthread_create(&thread, NULL, copy_engine, NULL);
}

static int launch(Work work) {
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, start_copy_engine);
    pthread_mutex_lock(&lock);
    work.stream->launched++;
    mock_state.queued++;
    *last = memcpy(malloc(sizeof work), &work, sizeof work);
    last = &(*last)->next;
    pthread_mutex_unlock(&lock);
    return sem_post(&waiting);
}

int cuMemcpyAsync(Pointer to, Pointer from, size_t size, Stream *stream) {
    need_context();
    stream = named(stream);
    if (!is_imported(to) && !is_imported(from) && stream->finished == stream->launched) {
        copy_now(to, from, size);
        return SUCCESS;
    }
    if (size > TEST_BYTES_MAX && mock_state.failing_copy > 0 && --mock_state.failing_copy == 0) return UNKNOWN;
    return launch((Work){stream, to, from, size});
}

int cuMemcpyDtoDAsync_v2(Pointer to, Pointer from, size_t size, Stream *stream) { return cuMemcpyAsync(to, from, size, stream); }

int cuMemcpyHtoD_v2(Pointer to, Pointer from, size_t size) {
    copy_now(to, from, size);
    return SUCCESS;
}

int cuStreamAddCallback(Stream *stream, Callback *callback, void *argument) {
    need_context();
    return launch((Work){named(stream), .callback = callback, .argument = argument});
}

int cuStreamCreate(Stream **stream) {
    *stream = calloc(1, sizeof(Stream));
    return SUCCESS;
}

RETURNS(SUCCESS, cuStreamDestroy_v2)

static Event end_of(Stream *stream) { return (Event){named(stream), named(stream)->launched}; }

int cuEventCreate(Event **event) {
    *event = malloc(sizeof(Event));
    **event = end_of(NULL);
    return SUCCESS;
}

int cuEventDestroy_v2(Event *event) {
    free(event);
    return SUCCESS;
}

int cuEventRecord(Event *event, Stream *stream) {
    *event = end_of(stream);
    return SUCCESS;
}

int cuEventQuery(Event *event) {
    need_context();
    if (event->stream->finished >= event->reached_at) return SUCCESS;
    sched_yield();
    return NOT_READY; /* the libraries poll in a busy loop */
}

int cuEventSynchronize(Event *event) {
    while (cuEventQuery(event)) usleep(100);
    return SUCCESS;
}

int cuStreamQuery(Stream *stream) {
    Event end = end_of(stream);
    return cuEventQuery(&end);
}

int cuStreamSynchronize(Stream *stream) {
    Event end = end_of(stream);
    return cuEventSynchronize(&end);
}

int cuCtxSynchronize(void) {
    for (mock_state.device_waits++; mock_state.queued;) usleep(100);
    return SUCCESS;
}

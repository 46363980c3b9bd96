/* Threads are late at random, in every process that preloads this: see `make delays`.
 *
 * A thread that has waited for something, or has woken another, may sleep up to DELAY_S seconds before it goes on; seldom for
 * long, and for no more than a fifth of its time. Python's threads hand over the interpreter's lock by such calls, so they
 * meet in orders that a busy machine seldom shows.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <math.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

static double longest_s;
static __thread double not_before_s __attribute__((tls_model("initial-exec")));

__attribute__((constructor)) static void begin(void) {
    const char *given = getenv("DELAY_S");
    longest_s = given ? atof(given) : 0;
}

/* held: a lock that the thread has just got back, and would not have yet if it were late. */
static void delay(pthread_mutex_t *held) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    double now_s = now.tv_sec + now.tv_nsec * 1e-9;
    unsigned drawn = now.tv_nsec * 0x9E3779B97F4A7C15ull >> 32;
    if (now_s < not_before_s || drawn % 4) return;
    int error = errno;
    double sleep_s = longest_s * pow(drawn / 0x1p32, 6);
    not_before_s = fmax(not_before_s, now_s - 2 * longest_s) + 5 * sleep_s;
    if (held) pthread_mutex_unlock(held);
    usleep(sleep_s * 1e6);
    if (held) pthread_mutex_lock(held);
    errno = error;
}

#define DELAYED(type, name, parameters, arguments, held) \
    type name parameters {                               \
        static type(*real) parameters;                   \
        if (!real) real = dlsym(RTLD_NEXT, #name);       \
        type result = real arguments;                    \
        delay(held);                                     \
        return result;                                   \
    }

typedef const struct timespec *Time;
DELAYED(int, poll, (struct pollfd *a, nfds_t b, int c), (a, b, c), NULL)
DELAYED(int, epoll_wait, (int a, struct epoll_event *b, int c, int d), (a, b, c, d), NULL)
DELAYED(int, sem_wait, (sem_t *a), (a), NULL)
DELAYED(int, sem_clockwait, (sem_t *a, clockid_t b, Time c), (a, b, c), NULL)
DELAYED(int, clock_nanosleep, (clockid_t a, int b, Time c, struct timespec *d), (a, b, c, d), NULL)
DELAYED(int, eventfd_write, (int a, eventfd_t b), (a, b), NULL)
DELAYED(ssize_t, write, (int a, const void *b, size_t c), (a, b, c), NULL)
DELAYED(ssize_t, send, (int a, const void *b, size_t c, int d), (a, b, c, d), NULL)
DELAYED(ssize_t, recv, (int a, void *b, size_t c, int d), (a, b, c, d), NULL)
DELAYED(int, pthread_cond_wait, (pthread_cond_t *a, pthread_mutex_t *b), (a, b), b)
DELAYED(int, pthread_cond_timedwait, (pthread_cond_t *a, pthread_mutex_t *b, Time c), (a, b, c), b)

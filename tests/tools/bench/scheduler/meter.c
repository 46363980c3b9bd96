/* Counts how often threads other than the main one take the GIL, and their CPU time with it.
 *
 * CPython has no hook for that. But it signals one condition variable when a thread drops the GIL,
 * and another when a thread has taken it. Under LD_PRELOAD, this library sees every such signal.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <time.h>

/* The results, which meter.py reads. Only the holder of the GIL changes them. */
long gil_takes, gil_held_ns;

/* CPython's two condition variables. Their addresses are learned in gil_calibrate. */
static pthread_cond_t *dropped, *taken;

static __thread pthread_cond_t *last_signalled;
static __thread long taken_at_ns;
static __thread int is_main;

/* The main thread calls this through ctypes, which drops the GIL before a call and takes it again
 * afterwards. So this thread's last signal was `dropped`, and its next one will be `taken`. */
void gil_calibrate(void) {
    dropped = last_signalled;
    is_main = 1;
}

static long thread_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * 1000000000 + now.tv_nsec;
}

/* Replaces libc's function. The real call lies outside the counted time. */
int pthread_cond_signal(pthread_cond_t *condition) {
    static int (*real)(pthread_cond_t *);
    /* On x86-64, the symbol also has an older version, for another layout of pthread_cond_t. */
    if (!real) real = dlvsym(RTLD_NEXT, __func__, "GLIBC_2.3.2");
    if (!real) real = dlsym(RTLD_NEXT, __func__);

    last_signalled = condition;
    if (is_main && !taken) taken = condition;
    if (condition == dropped && taken_at_ns) gil_held_ns += thread_ns() - taken_at_ns;
    int status = real(condition);
    if (condition == taken && !is_main) {
        gil_takes++;
        taken_at_ns = thread_ns();
    }
    return status;
}

static double wall_s(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

/* Busy-waits. It is in C so that the caller does not hold the GIL meanwhile. */
void gil_spin(double length_s) {
    double until_s = wall_s() + length_s;
    while (wall_s() < until_s) {}
}

/* Counts how often threads other than the main one take the GIL, and their CPU time with it. Load it with LD_PRELOAD.

CPython signals one condition when it drops the GIL, and another when it has taken it. ``gil_calibrate`` learns both. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <time.h>

long gil_takes, gil_held_ns;

static pthread_cond_t *dropped, *taken;
static __thread pthread_cond_t *latest;
static __thread long taken_at_ns;
static __thread int is_main;

/* To be called by the main thread, through a call that releases the GIL. */
void gil_calibrate(void) {
    dropped = latest;
    is_main = 1;
}

static long thread_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * 1000000000 + now.tv_nsec;
}

int pthread_cond_signal(pthread_cond_t *condition) {
    static int (*next)(pthread_cond_t *);
    if (!next) next = dlvsym(RTLD_NEXT, __func__, "GLIBC_2.3.2") ?: dlsym(RTLD_NEXT, __func__);
    latest = condition;
    if (is_main && !taken) taken = condition;
    if (condition == dropped && taken_at_ns) gil_held_ns += thread_ns() - taken_at_ns;
    int status = next(condition);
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

void gil_spin(double length_s) {
    double until_s = wall_s() + length_s;
    while (wall_s() < until_s) {}
}

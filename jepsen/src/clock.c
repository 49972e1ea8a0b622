// Preloaded into a member: adds the nanoseconds in the file CLOCK_OFFSET_FILE to its wall clock.
// It must not allocate memory. libfaketime does, and so deadlocks with jemalloc, which reads the clock.

#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define NANOS 1000000000LL

// The last known offset stays while the file can't be opened, as at the limit of open files.
static long long offset(void) {
    static _Atomic long long known;
    char text[32] = {0};
    int file = open(getenv("CLOCK_OFFSET_FILE"), O_RDONLY | O_CLOEXEC);
    if (file >= 0) {
        if (read(file, text, sizeof text - 1) > 0) {
            known = atoll(text);
        }
        close(file);
    }
    return known;
}

static struct timespec plus(struct timespec time, long long nanos) {
    long long sum = time.tv_sec * NANOS + time.tv_nsec + nanos;
    return (struct timespec){.tv_sec = sum / NANOS, .tv_nsec = sum % NANOS};
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        *now = plus(*now, offset());
    }
    return result;
}

int gettimeofday(struct timeval *result, void *zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    TIMESPEC_TO_TIMEVAL(result, &now);
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return result ? (*result = now.tv_sec) : now.tv_sec;
}

// RocksDB takes its deadlines from the wall clock.
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    struct timespec real = plus(*deadline, -offset());
    return pthread_cond_clockwait(condition, mutex, CLOCK_REALTIME, &real);
}

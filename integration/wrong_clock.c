/* A library for LD_PRELOAD. The wall clock is an hour ahead while the file /var/lib/wrong-clock exists. */
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now), error = errno;
    if (result == 0 && clock == CLOCK_REALTIME && access("/var/lib/wrong-clock", F_OK) == 0) {
        now->tv_sec += 3600;
    }
    errno = error;
    return result;
}

/* A library for LD_PRELOAD. The wall clock and the boot clock are ahead by the seconds in the file that MOVING_CLOCK names. */
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *ahead_s;

__attribute__((constructor)) static void map_file(void) {
    int file = open(getenv("MOVING_CLOCK"), O_RDONLY);
    void *mapped = mmap(NULL, sizeof *ahead_s, PROT_READ, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) {
        abort();
    }
    ahead_s = mapped;
    close(file);
}

/* CLOCK_MONOTONIC stays, because threads hand its times to the kernel as deadlines. */
int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && ahead_s != NULL && (clock == CLOCK_REALTIME || clock == CLOCK_BOOTTIME)) {
        now->tv_sec += *ahead_s;
    }
    return result;
}

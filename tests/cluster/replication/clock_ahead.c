// Preloaded into the processes of a region, it sets their wall clock ahead by AHEAD_SECONDS.
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = (int)syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) {
        time->tv_sec += AHEAD_SECONDS;
    }
    return result;
}

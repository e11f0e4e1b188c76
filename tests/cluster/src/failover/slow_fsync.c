/* LD_PRELOAD library for slow_disks.rs: delays fsync(2) and fdatasync(2) by DELAY_MS while the file $SLOW_FSYNC_SWITCH exists. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int delayed(long call, int fd) {
    const char *path = getenv("SLOW_FSYNC_SWITCH");
    if (path != nullptr && access(path, F_OK) == 0) {
        struct timespec left = {.tv_sec = DELAY_MS / 1000, .tv_nsec = DELAY_MS % 1000 * 1000000L};
        while (nanosleep(&left, &left) != 0) {
        }
    }
    return (int)syscall(call, fd);
}

int fsync(int fd) { return delayed(SYS_fsync, fd); }

int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }

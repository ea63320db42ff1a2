/* SPDX-License-Identifier: Apache-2.0
 *
 * Preloaded into a program, this library adds 400 ms to each sync of a file, as a throttled volume
 * does. It does so while the file exists that SLOW_SYNCS_FILE names. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int sync_slowly(long call, int fd) {
    const char *switch_file = getenv("SLOW_SYNCS_FILE");
    struct timespec delay = {.tv_nsec = 400000000};
    if (switch_file != NULL && access(switch_file, F_OK) == 0)
        nanosleep(&delay, NULL);
    return syscall(call, fd);
}

int fsync(int fd) {
    return sync_slowly(SYS_fsync, fd);
}

int fdatasync(int fd) {
    return sync_slowly(SYS_fdatasync, fd);
}

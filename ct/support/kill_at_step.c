/* SPDX-License-Identifier: Apache-2.0
 *
 * Preloaded into a program, this library kills it with SIGKILL before its step number KILL_AT_STEP. A step is a
 * write of Erlang, a sync, a rename or a removal, in a directory whose path has `/maps'. Each step is printed. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static atomic_int steps;

static void count_path(const char *call, const char *path) {
    if (strstr(path, "/maps") == NULL)
        return;
    if (++steps == atoi(getenv("KILL_AT_STEP")))
        kill(getpid(), SIGKILL);
    dprintf(STDERR_FILENO, "step: %s %s\n", call, path);
}

static void count_descriptor(const char *call, int fd) {
    char link[32], path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0)
        count_path(call, path);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    count_descriptor("writev", fd);
    return syscall(SYS_writev, fd, parts, count);
}

int fsync(int fd) {
    count_descriptor("fsync", fd);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    count_descriptor("fdatasync", fd);
    return syscall(SYS_fdatasync, fd);
}

int rename(const char *from, const char *to) {
    count_path("rename", from);
    return renameat(AT_FDCWD, from, AT_FDCWD, to);
}

int unlink(const char *path) {
    count_path("unlink", path);
    return unlinkat(AT_FDCWD, path, 0);
}

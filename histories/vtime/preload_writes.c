/* SPDX-License-Identifier: Apache-2.0
 *
 * The calls with which ERTS and Rust change a file. Each first adds to the undo log of that file. */
#include <fcntl.h>
#include <stdarg.h>
#include <sys/sendfile.h>
#include <sys/uio.h>
#include <unistd.h>

#include "preload.h"

/* On x86_64, each function with the suffix 64 equals the one without. */
#define EXPORT_64(function) EXPORT __typeof__(function##64) function##64 __attribute__((alias(#function)))

static ssize_t finish_write(int descriptor, bool is_logged, long result) {
    if (!is_logged)
        await_programs();
    else if (result > 0)
        finish_logged_write(descriptor);
    return to_libc_result(result);
}

static size_t sum_sizes(const struct iovec *parts, int count) {
    size_t size = 0;
    for (int i = 0; i < count; i++)
        size += parts[i].iov_len;
    return size;
}

/* With O_APPEND the position may be too low. The log then has bytes that have not changed. */
EXPORT ssize_t write(int descriptor, const void *bytes, size_t size) {
    bool is_logged = log_change(descriptor, AT_POSITION, size);
    return finish_write(descriptor, is_logged, KERNEL(write, descriptor, bytes, size, 0));
}

EXPORT ssize_t writev(int descriptor, const struct iovec *parts, int count) {
    bool is_logged = log_change(descriptor, AT_POSITION, sum_sizes(parts, count));
    return finish_write(descriptor, is_logged, KERNEL(writev, descriptor, parts, count, 0));
}

EXPORT ssize_t pwrite(int file, const void *bytes, size_t size, off_t offset) {
    bool is_logged = log_change(file, offset, size);
    return finish_write(file, is_logged, KERNEL(pwrite64, file, bytes, size, offset));
}
EXPORT_64(pwrite);

EXPORT ssize_t pwritev(int file, const struct iovec *parts, int count, off_t offset) {
    bool is_logged = log_change(file, offset, sum_sizes(parts, count));
    return finish_write(file, is_logged, KERNEL(pwritev, file, parts, count, offset));
}
EXPORT_64(pwritev);

/* Rust copies a file with this function, or else with `sendfile`. */
EXPORT ssize_t copy_file_range(int from, off_t *from_offset, int to, off_t *to_offset, size_t size,
                               unsigned flags) {
    bool is_logged = log_change(to, to_offset == NULL ? AT_POSITION : *to_offset, size);
    long result = kernel_call(SYS_copy_file_range, from, (long)from_offset, to, (long)to_offset,
                              size, flags);
    return finish_write(to, is_logged, result);
}

EXPORT ssize_t sendfile(int to, int from, off_t *from_offset, size_t size) {
    bool is_logged = log_change(to, AT_POSITION, size);
    return finish_write(to, is_logged, KERNEL(sendfile, to, from, from_offset, size));
}
EXPORT_64(sendfile);

EXPORT int ftruncate(int file, off_t length) {
    log_change(file, length, SIZE_MAX);
    return to_libc_result(KERNEL(ftruncate, file, length, 0, 0));
}
EXPORT_64(ftruncate);

EXPORT int fallocate(int file, int mode, off_t offset, off_t size) {
    log_change(file, offset, mode & FALLOC_FL_PUNCH_HOLE ? size : 0);
    return to_libc_result(KERNEL(fallocate, file, mode, offset, size));
}
EXPORT_64(fallocate);

EXPORT int posix_fallocate(int file, off_t offset, off_t size) {
    log_change(file, offset, 0);
    return ORIGINAL(posix_fallocate)(file, offset, size);
}
EXPORT_64(posix_fallocate);

static void log_truncation(const char *path) {
    int file = KERNEL(open, path, O_PATH, 0, 0);
    if (file < 0)
        return;
    log_change(file, 0, SIZE_MAX);
    close(file);
}

EXPORT int open(const char *path, int flags, ...) {
    mode_t mode = 0;
    if ((flags & O_CREAT) != 0 || (flags & O_TMPFILE) == O_TMPFILE) {
        va_list arguments;
        va_start(arguments, flags);
        mode = va_arg(arguments, mode_t);
        va_end(arguments);
    }
    if (self != NULL && (flags & O_TRUNC) != 0)
        log_truncation(path);
    return to_libc_result(KERNEL(open, path, flags, mode, 0));
}
EXPORT_64(open);

/* SPDX-License-Identifier: Apache-2.0
 *
 * Preloaded into a program, this library limits its socket buffers as Linux does with
 * net.core.rmem_max = net.core.wmem_max = 212992. A network namespace cannot set these limits.
 * They do not apply to a TCP socket that requests no size, whose buffers the kernel tunes. */
#define _GNU_SOURCE
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

static const unsigned LIMIT = 212992;

int setsockopt(int fd, int level, int name, const void *value, socklen_t size) {
    int is_buffer = level == SOL_SOCKET && (name == SO_RCVBUF || name == SO_SNDBUF);
    if (is_buffer && size == sizeof LIMIT && *(const unsigned *)value > LIMIT)
        value = &LIMIT;
    return syscall(SYS_setsockopt, fd, level, name, value, size);
}

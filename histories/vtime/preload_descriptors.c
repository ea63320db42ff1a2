/* SPDX-License-Identifier: Apache-2.0
 *
 * The calls that wait for a descriptor. Each asks the kernel without a timeout, and waits in the world. */
#include <fcntl.h>
#include <poll.h>
#include <sys/epoll.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/time.h>
#include <sys/timerfd.h>
#include <unistd.h>

#include "preload.h"

#define URANDOM makedev(1, 9)

/* ERTS uses a timerfd only as the exact timeout of the next `epoll_wait` of the same thread. */
static __thread nanos timer_deadline = NEVER;
static __thread int watched_set = NO_DESCRIPTOR;

static void watch_descriptor(int descriptor, uint32_t events) {
    struct epoll_event event = {.events = events | EPOLLET};
    event.data.u64 = (uint64_t)self->vm << 32 | (uint32_t)descriptor;
    if (KERNEL(epoll_ctl, READINESS_FD, EPOLL_CTL_ADD, descriptor, &event) == -EEXIST)
        KERNEL(epoll_ctl, READINESS_FD, EPOLL_CTL_MOD, descriptor, &event);
}

EXPORT int timerfd_settime(int timer, int flags, const struct itimerspec *setting,
                           struct itimerspec *previous) {
    if (self == NULL)
        return ORIGINAL(timerfd_settime)(timer, flags, setting, previous);
    bool is_armed = to_nanos(&setting->it_value) != 0;
    timer_deadline = is_armed ? deadline_after(&setting->it_value) : NEVER;
    return 0;
}

EXPORT int epoll_wait(int set, struct epoll_event *events, int most, int ms) {
    if (self == NULL || ms == 0)
        return to_libc_result(KERNEL(epoll_wait, set, events, most, ms));
    if (watched_set != set) {
        watch_descriptor(set, EPOLLIN);
        watched_set = set;
    }
    nanos deadline = ms < 0 ? timer_deadline : world->now + ms * MILLISECOND;
    for (;;) {
        long count = KERNEL(epoll_wait, set, events, most, 0);
        if (count != 0 || world->now >= deadline)
            return to_libc_result(count);
        wait_for_descriptor(set, deadline);
    }
}

static int poll_until(struct pollfd *entries, nfds_t length, nanos deadline) {
    /* The auxiliary thread of ERTS polls in a loop, without a clock, while it waits for a scheduler. */
    charge_step();
    for (;;) {
        long count = KERNEL(poll, entries, length, 0, 0);
        if (count != 0 || world->now >= deadline)
            return to_libc_result(count);
        for (nfds_t i = 0; i < length; i++)
            watch_descriptor(entries[i].fd, entries[i].events);
        wait_for_descriptor(length == 1 ? entries[0].fd : ANY_DESCRIPTOR, deadline);
    }
}

EXPORT int ppoll(struct pollfd *entries, nfds_t length, const struct timespec *timeout,
                 const sigset_t *mask) {
    if (self == NULL)
        return ORIGINAL(ppoll)(entries, length, timeout, mask);
    return poll_until(entries, length, deadline_after(timeout));
}

EXPORT int poll(struct pollfd *entries, nfds_t length, int ms) {
    if (self == NULL)
        return ORIGINAL(poll)(entries, length, ms);
    return poll_until(entries, length, ms < 0 ? NEVER : world->now + ms * MILLISECOND);
}

/* ERTS sleeps with this function. */
EXPORT int select(int limit, fd_set *reads, fd_set *writes, fd_set *errors,
                  struct timeval *timeout) {
    if (self == NULL || limit > 0)
        return ORIGINAL(select)(limit, reads, writes, errors, timeout);
    if (timeout == NULL)
        wait_until(NEVER);
    else
        wait_until(world->now + timeout->tv_sec * SECOND + timeout->tv_usec * MICROSECOND);
    return 0;
}

EXPORT ssize_t read(int descriptor, void *buffer, size_t size) {
    struct stat status;
    bool may_block = self != NULL && (fcntl(descriptor, F_GETFL) & O_NONBLOCK) == 0;
    if (may_block && fstat(descriptor, &status) == 0) {
        if (S_ISCHR(status.st_mode) && status.st_rdev == URANDOM)
            return getrandom(buffer, size, 0);
        if (S_ISFIFO(status.st_mode))
            poll_until(&(struct pollfd){.fd = descriptor, .events = POLLIN}, 1, NEVER);
    }
    return to_libc_result(KERNEL(read, descriptor, buffer, size, 0));
}

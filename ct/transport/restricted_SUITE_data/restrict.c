/* SPDX-License-Identifier: Apache-2.0
 *
 * Preloaded into a node, this library imposes the restrictions of a container without needing root.
 * A restriction holds while a file of its name exists in the working directory. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <ifaddrs.h>
#include <pthread.h>
#include <sys/socket.h>
#include <unistd.h>

#define ORIGINAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

static int holds(const char *restriction) { return access(restriction, F_OK) == 0; }

/* As with a small CPU quota, and at pids.max. */
int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*run)(void *), void *argument) {
    if (holds("slow_threads"))
        sleep(1);
    return holds("no_threads") ? EAGAIN : ORIGINAL(pthread_create)(thread, attributes, run, argument);
}

/* As with systemd's RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX. */
int socket(int family, int type, int protocol) {
    if (family == AF_NETLINK && holds("no_netlink")) {
        errno = EAFNOSUPPORT;
        return -1;
    }
    return ORIGINAL(socket)(family, type, protocol);
}

/* The C library opens its netlink socket without the function above. */
int getifaddrs(struct ifaddrs **list) {
    if (holds("no_netlink")) {
        errno = EAFNOSUPPORT;
        return -1;
    }
    return ORIGINAL(getifaddrs)(list);
}

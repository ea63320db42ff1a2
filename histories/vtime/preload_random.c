/* SPDX-License-Identifier: Apache-2.0
 *
 * What the kernel would choose at random: bytes, and the ports of sockets. */
#include <netinet/in.h>
#include <string.h>
#include <sys/random.h>

#include "preload.h"

enum { FIRST_PORT = 10000, PORT_COUNT = 20000, PORTS_PER_VM = 100 };

EXPORT ssize_t getrandom(void *buffer, size_t size, unsigned flags) {
    if (self == NULL)
        return ORIGINAL(getrandom)(buffer, size, flags);
    unsigned char *bytes = buffer;
    for (size_t i = 0; i < size; i++)
        bytes[i] = next_random(&world->vms[self->vm].rng);
    return size;
}

EXPORT int getentropy(void *buffer, size_t size) {
    return getrandom(buffer, size, 0) < 0 ? -1 : 0;
}

/* The ports are below those that the kernel gives to a socket which is never bound. */
EXPORT int bind(int socket, const struct sockaddr *address, socklen_t size) {
    static unsigned taken;
    /* An address of IPv4 has its family and its port at the same places. */
    struct sockaddr_in6 chosen = {0};
    if (size <= sizeof chosen)
        memcpy(&chosen, address, size);
    bool is_ip = chosen.sin6_family == AF_INET || chosen.sin6_family == AF_INET6;
    if (self == NULL || !is_ip || chosen.sin6_port != 0)
        return to_libc_result(KERNEL(bind, socket, address, size, 0));

    long result = -EADDRINUSE;
    for (int i = 0; i < PORT_COUNT && result == -EADDRINUSE; i++) {
        taken++;
        chosen.sin6_port = htons(FIRST_PORT + (self->vm * PORTS_PER_VM + taken) % PORT_COUNT);
        result = KERNEL(bind, socket, &chosen, size, 0);
    }
    return to_libc_result(result);
}

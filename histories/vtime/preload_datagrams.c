/* SPDX-License-Identifier: Apache-2.0
 *
 * The calls that send. A datagram between two hosts passes the lines of both, and each line may drop
 * or delay it. A late datagram waits in the world until the conductor sends it. */
#include <netinet/in.h>
#include <netinet/udp.h>
#include <stddef.h>
#include <string.h>
#include <sys/param.h>
#include <sys/socket.h>

#include "preload.h"

enum { MAX_BATCH = 65507 };
enum { ON_TIME = 0, LOST = -1 };

/* The datagrams of one call. With GSO there are several, and only the last may be shorter. */
struct batch {
    struct route route;
    size_t segment_size;
    size_t size;
    char bytes[MAX_BATCH];
};

/* Returns the host with this address, or NO_HOST. A socket of IPv6 has addresses of IPv4 mapped. */
static int find_host(const struct sockaddr_in6 *address) {
    in_addr_t wanted;
    if (address->sin6_family == AF_INET)
        memcpy(&wanted, (const char *)address + offsetof(struct sockaddr_in, sin_addr), sizeof wanted);
    else if (address->sin6_family == AF_INET6 && IN6_IS_ADDR_V4MAPPED(&address->sin6_addr))
        wanted = address->sin6_addr.s6_addr32[3];
    else
        return NO_HOST;
    for (int host = 0; host < MAX_HOSTS && wanted != INADDR_ANY; host++) {
        if (world->hosts[host].address == wanted)
            return host;
    }
    return NO_HOST;
}

static int read_option(int socket, int level, int name) {
    int value = 0;
    getsockopt(socket, level, name, &value, &(socklen_t){sizeof value});
    return value;
}

/* Returns whether the message is UDP from a bound socket to another host, over a faulty line. */
static bool find_faulty_route(int socket, const struct msghdr *message, struct route *route) {
    /* An address of IPv4 has its family and its port at the same places. */
    struct sockaddr_in6 from = {0};
    struct sockaddr_in6 to = {0};
    if (message->msg_name == NULL || message->msg_namelen == 0)
        KERNEL(getpeername, socket, &to, &(socklen_t){sizeof to}, 0);
    else
        memcpy(&to, message->msg_name, MIN(message->msg_namelen, sizeof to));
    *route = (struct route){.from = world->vms[self->vm].host, .to = find_host(&to)};
    if (route->to == NO_HOST || route->to == route->from)
        return false;
    if (!is_faulty(&world->hosts[route->from].line) && !is_faulty(&world->hosts[route->to].line))
        return false;
    KERNEL(getsockname, socket, &from, &(socklen_t){sizeof from}, 0);
    route->from_port = from.sin6_port;
    route->to_port = to.sin6_port;
    bool has_ports = route->from_port != 0 && route->to_port != 0;
    return has_ports && read_option(socket, SOL_SOCKET, SO_PROTOCOL) == IPPROTO_UDP;
}

/* Returns false if a datagram exceeds the MTU. The kernel then refuses it, or makes fragments. */
static bool read_batch(int socket, struct msghdr message, struct batch *batch) {
    batch->size = 0;
    for (size_t i = 0; i < message.msg_iovlen; i++) {
        const struct iovec *part = &message.msg_iov[i];
        if (part->iov_len > MAX_BATCH - batch->size)
            return false;
        memcpy(batch->bytes + batch->size, part->iov_base, part->iov_len);
        batch->size += part->iov_len;
    }
    batch->segment_size = read_option(socket, SOL_UDP, UDP_SEGMENT);
    struct cmsghdr *control = CMSG_FIRSTHDR(&message);
    for (; control != NULL; control = CMSG_NXTHDR(&message, control)) {
        if (control->cmsg_level == SOL_UDP && control->cmsg_type == UDP_SEGMENT)
            batch->segment_size = *(const uint16_t *)CMSG_DATA(control);
    }
    if (batch->segment_size == 0)
        batch->segment_size = batch->size;
    return batch->size > 0 && batch->segment_size <= MAX_DATAGRAM;
}

/* Returns LOST, ON_TIME or a delay. */
static nanos pass_line(const struct line *line) {
    if (!is_faulty(line))
        return ON_TIME;
    int64_t draw = world_random_up_to(MILLION - 1);
    if (draw < line->lost_per_million)
        return LOST;
    if (draw < line->lost_per_million + line->late_per_million)
        return world_random_up_to(line->delay);
    return ON_TIME;
}

static nanos pass_route(const struct route *route) {
    nanos first = pass_line(&world->hosts[route->from].line);
    nanos second = pass_line(&world->hosts[route->to].line);
    return first == LOST || second == LOST ? LOST : first + second;
}

static void add_late_datagram(const struct route *route, nanos delay, const char *bytes, size_t size) {
    struct late_datagram *datagram = &world->late[world->late_count++];
    datagram->due = world->now + delay;
    datagram->route = *route;
    datagram->size = size;
    memcpy(datagram->bytes, bytes, size);
    world->next_due = MIN(world->next_due, datagram->due);
}

/* Moves the datagrams that are on time to the start of the batch, and returns their size. */
static size_t apply_lines(struct batch *batch) {
    size_t kept = 0;
    for (size_t offset = 0; offset < batch->size; offset += batch->segment_size) {
        size_t size = MIN(batch->segment_size, batch->size - offset);
        nanos delay = pass_route(&batch->route);
        if (delay == LOST)
            continue;
        if (delay != ON_TIME && world->late_count < MAX_LATE) {
            add_late_datagram(&batch->route, delay, batch->bytes + offset, size);
        } else {
            memmove(batch->bytes + kept, batch->bytes + offset, size);
            kept += size;
        }
    }
    return kept;
}

static long send_batch(int socket, struct msghdr message, int flags, struct batch *batch) {
    int late_before = world->late_count;
    struct iovec on_time = {.iov_base = batch->bytes, .iov_len = apply_lines(batch)};
    if (on_time.iov_len == 0)
        return batch->size;
    message.msg_iov = &on_time;
    message.msg_iovlen = 1;
    long result = KERNEL(sendmsg, socket, &message, flags, 0);
    if (result >= 0)
        return batch->size;
    /* A call that fails has sent nothing, and the caller may repeat it. */
    world->late_count = late_before;
    return result;
}

EXPORT ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    static struct batch batch;
    bool is_affected = self != NULL && world->has_faulty_line &&
                       find_faulty_route(socket, message, &batch.route) &&
                       read_batch(socket, *message, &batch);
    if (is_affected)
        return to_libc_result(send_batch(socket, *message, flags, &batch));
    long result = KERNEL(sendmsg, socket, message, flags, 0);
    notice_program_start(message);
    await_programs();
    return to_libc_result(result);
}

EXPORT int sendmmsg(int socket, struct mmsghdr *messages, unsigned count, int flags) {
    for (unsigned i = 0; i < count; i++) {
        ssize_t size = sendmsg(socket, &messages[i].msg_hdr, flags);
        if (size < 0)
            return i == 0 ? -1 : (int)i;
        messages[i].msg_len = size;
    }
    return count;
}

EXPORT ssize_t sendto(int socket, const void *bytes, size_t size, int flags,
                      const struct sockaddr *address, socklen_t address_size) {
    struct iovec part = {.iov_base = (void *)bytes, .iov_len = size};
    struct msghdr message = {
        .msg_name = (void *)address, .msg_namelen = address_size, .msg_iov = &part, .msg_iovlen = 1};
    return sendmsg(socket, &message, flags);
}

EXPORT ssize_t send(int socket, const void *bytes, size_t size, int flags) {
    return sendto(socket, bytes, size, flags, NULL, 0);
}

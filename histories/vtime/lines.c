/* SPDX-License-Identifier: Apache-2.0
 *
 * The settings of the lines, and the delivery of late datagrams. */
#include "lines.h"

#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/ip.h>
#include <netinet/udp.h>
#include <sched.h>
#include <stdio.h>
#include <sys/socket.h>
#include <unistd.h>

static int raw_sockets[MAX_HOSTS];

static void enter_namespace(int namespace) {
    if (setns(namespace, CLONE_NEWNET) != 0)
        fail("a network namespace cannot be entered");
    close(namespace);
}

void lines_add_host(int host, const char *text) {
    char address[16];
    char path[256];
    if (sscanf(text, "%15s %255s", address, path) != 2)
        fail("a host needs an address and a namespace");
    world->hosts[host].address = inet_addr(address);
    int own_namespace = open("/proc/self/ns/net", O_RDONLY);
    enter_namespace(open(path, O_RDONLY));
    raw_sockets[host] = socket(AF_INET, SOCK_RAW | SOCK_CLOEXEC, IPPROTO_RAW);
    if (raw_sockets[host] < 0)
        fail("a raw socket cannot be opened");
    enter_namespace(own_namespace);
}

void lines_set(int host, struct line line) {
    world->hosts[host].line = line;
    world->has_faulty_line = false;
    for (int i = 0; i < MAX_HOSTS; i++)
        world->has_faulty_line |= is_faulty(&world->hosts[i].line);
}

/* The kernel adds the length and the checksum of IP. That of UDP is optional. */
static void send_datagram(struct late_datagram *datagram) {
    const struct route *route = &datagram->route;
    struct iphdr ip = {
        .version = IPVERSION,
        .ihl = sizeof ip / sizeof(uint32_t),
        .frag_off = htons(IP_DF),
        .ttl = IPDEFTTL,
        .protocol = IPPROTO_UDP,
        .saddr = world->hosts[route->from].address,
        .daddr = world->hosts[route->to].address,
    };
    struct udphdr udp = {
        .source = route->from_port, .dest = route->to_port, .len = htons(sizeof udp + datagram->size)};
    struct sockaddr_in to = {.sin_family = AF_INET, .sin_addr.s_addr = ip.daddr};
    struct iovec parts[] = {{&ip, sizeof ip}, {&udp, sizeof udp}, {datagram->bytes, datagram->size}};
    struct msghdr message = {
        .msg_name = &to, .msg_namelen = sizeof to, .msg_iov = parts, .msg_iovlen = 3};
    if (sendmsg(raw_sockets[route->from], &message, 0) < 0)
        fail("a late datagram cannot be sent");
}

static struct late_datagram *find_earliest(void) {
    struct late_datagram *earliest = NULL;
    for (int i = 0; i < world->late_count; i++) {
        if (earliest == NULL || world->late[i].due < earliest->due)
            earliest = &world->late[i];
    }
    return earliest;
}

void lines_send_due_datagrams(void) {
    struct late_datagram *earliest = find_earliest();
    while (earliest != NULL && earliest->due <= world->now) {
        send_datagram(earliest);
        *earliest = world->late[--world->late_count];
        earliest = find_earliest();
    }
    world->next_due = earliest == NULL ? NEVER : earliest->due;
}

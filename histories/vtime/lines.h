/* SPDX-License-Identifier: Apache-2.0
 *
 * The conductor's part of the lines between the hosts. It sends each late datagram from a raw socket
 * in the namespace of its sender. So that datagram outlives its socket and its VM, and meets the cuts
 * that exist when it is due. */
#ifndef LINES_H
#define LINES_H

#include "world.h"

/* The text is the address of the host, a space, and the path of its network namespace. */
void lines_add_host(int host, const char *text);
void lines_set(int host, struct line line);
void lines_send_due_datagrams(void);

#endif

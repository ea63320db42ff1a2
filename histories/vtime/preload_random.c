/* SPDX-License-Identifier: Apache-2.0
 *
 * Random bytes, which follow from the seed of the world. */
#include <sys/random.h>

#include "preload.h"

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

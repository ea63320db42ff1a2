/* SPDX-License-Identifier: Apache-2.0
 *
 * The scheduler of the world. It runs in the thread that is about to wait. */
#include "world.h"

#include <arpa/inet.h>
#include <errno.h>
#include <linux/futex.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>

enum { DELAYS_PER_STALL = 200 };

struct world *world;

long kernel_call(long number, long a, long b, long c, long d, long e, long f) {
    register long fourth __asm__("r10") = d;
    register long fifth __asm__("r8") = e;
    register long sixth __asm__("r9") = f;
    long result;
    __asm__ volatile("syscall"
                     : "=a"(result)
                     : "a"(number), "D"(a), "S"(b), "d"(c), "r"(fourth), "r"(fifth), "r"(sixth)
                     : "rcx", "r11", "memory");
    return result;
}

void fail(const char *what) {
    fprintf(stderr, "virtual time: %s (%s)\n", what, strerror(errno));
    _Exit(EXIT_FAILURE);
}

/* The generator is SplitMix64. */
uint64_t next_random(uint64_t *rng) {
    *rng += 0x9e3779b97f4a7c15;
    uint64_t mixed = *rng;
    mixed = (mixed ^ (mixed >> 30)) * 0xbf58476d1ce4e5b9;
    mixed = (mixed ^ (mixed >> 27)) * 0x94d049bb133111eb;
    return mixed ^ (mixed >> 31);
}

void world_map(void) {
    world = mmap(NULL, sizeof *world, PROT_READ | PROT_WRITE, MAP_SHARED, WORLD_FD, 0);
    if (world == MAP_FAILED)
        fail("the world cannot be mapped");
}

int64_t world_random_up_to(int64_t most) {
    return next_random(&world->rng) % (most + 1);
}

nanos world_time_within(nanos delay) {
    nanos time = world->now + world_random_up_to(delay);
    if (world_random_up_to(DELAYS_PER_STALL) == 0)
        time += world_random_up_to(world->stall);
    return time;
}

struct thread *world_add_thread(int vm) {
    int number = 0;
    while (number < world->thread_limit && world->threads[number].exists)
        number++;
    if (number == MAX_THREADS)
        fail("the VMs have more threads than MAX_THREADS");
    if (number == world->thread_limit)
        world->thread_limit++;
    world->threads[number] = (struct thread){
        .continues_at = world->now, .descriptor = NO_DESCRIPTOR, .vm = vm, .exists = true};
    return &world->threads[number];
}

/* The kernel delivers a datagram at once, so the delay of the network is that of its reader. */
static void wake_readers(int vm, int descriptor) {
    bool is_local = world->threads[world->running].vm == vm;
    for (int i = 0; i < world->thread_limit; i++) {
        struct thread *thread = &world->threads[i];
        if (!thread->exists || thread->vm != vm)
            continue;
        if (thread->descriptor != descriptor && thread->descriptor != ANY_DESCRIPTOR)
            continue;
        nanos time = world_time_within(is_local ? WAKE_DELAY : world->network_delay);
        if (time < thread->continues_at)
            thread->continues_at = time;
        thread->descriptor = NO_DESCRIPTOR;
    }
}

struct thread *world_advance(void) {
    static struct epoll_event events[MAX_THREADS];
    long count = KERNEL(epoll_wait, READINESS_FD, events, MAX_THREADS, 0);
    for (long i = 0; i < count; i++)
        wake_readers(events[i].data.u64 >> 32, (int32_t)events[i].data.u64);

    struct thread *earliest = &world->threads[CONDUCTOR];
    for (int i = 0; i < world->thread_limit; i++) {
        struct thread *thread = &world->threads[i];
        bool is_earlier = thread->continues_at < earliest->continues_at;
        if (is_earlier && thread->exists && !world->vms[thread->vm].is_paused)
            earliest = thread;
    }
    nanos time = earliest->continues_at;
    /* The conductor sends the late datagrams. */
    if (world->next_due < time) {
        earliest = &world->threads[CONDUCTOR];
        time = world->next_due;
    }
    if (time > world->now)
        world->now = time;
    return earliest;
}

void world_switch_to(struct thread *thread) {
    if (world_is_running(thread))
        return;
    world->running = thread - world->threads;
    thread->signals++;
    KERNEL(futex, &thread->signals, FUTEX_WAKE, 1, 0);
}

bool world_is_running(const struct thread *thread) {
    return thread == &world->threads[world->running];
}

/* Otherwise the host would decide whether the next new thread reuses the stack of that one. */
void world_await_exiting_thread(void) {
    while (world->exiting != 0 && KERNEL(tkill, world->exiting, 0, 0, 0) == 0)
        KERNEL(nanosleep, &(struct timespec){.tv_nsec = 20 * MICROSECOND}, NULL, 0, 0);
    world->exiting = 0;
}

static void write_to_driver(const char *bytes, size_t size) {
    while (size > 0) {
        long written = KERNEL(write, DRIVER_FD, bytes, size, 0);
        if (written == -EINTR)
            continue;
        if (written < 0)
            _Exit(EXIT_FAILURE);
        bytes += written;
        size -= written;
    }
}

void world_report(char kind, int vm, const void *bytes, size_t size) {
    struct header header = {.kind = kind, .vm = vm, .number = world->now};
    header.size = htonl(sizeof header - sizeof header.size + size);
    write_to_driver((const char *)&header, sizeof header);
    write_to_driver(bytes, size);
}

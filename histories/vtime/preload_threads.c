/* SPDX-License-Identifier: Apache-2.0
 *
 * How the threads of a VM enter the world, wait in it and leave it. */
#include <limits.h>
#include <linux/futex.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <unistd.h>

#include "preload.h"

/* A thread that never waits is preempted after this many steps: readings of a clock, and polls. */
enum { STEPS_PER_SLICE = 2000 };

struct start {
    struct thread *thread;
    void *(*function)(void *);
    void *argument;
};

__thread struct thread *self;
static int steps;
static pthread_key_t exit_key;
static struct start starts[MAX_THREADS];

static void await_switch(struct thread *thread) {
    int signals = thread->signals;
    while (!world_is_running(thread)) {
        KERNEL(futex, &thread->signals, FUTEX_WAIT, signals, NULL);
        signals = thread->signals;
    }
    world_await_exiting_thread();
}

void wait_until(nanos deadline) {
    self->continues_at = deadline > world->now ? deadline : world->now;
    steps = 0;
    world_switch_to(world_advance());
    await_switch(self);
}

void wait_for_descriptor(int descriptor, nanos deadline) {
    self->descriptor = descriptor;
    wait_until(deadline);
    self->descriptor = NO_DESCRIPTOR;
}

bool wait_for_address(const void *address, nanos deadline) {
    self->address = address;
    wait_until(deadline);
    bool was_woken = self->address == NULL;
    self->address = NULL;
    return was_woken;
}

int wake_address(const void *address, int most) {
    int count = 0;
    for (int i = 0; i < world->thread_limit && count < most; i++) {
        struct thread *thread = &world->threads[i];
        if (thread->address == address && thread->exists && thread->vm == self->vm) {
            thread->address = NULL;
            thread->continues_at = world_time_within(WAKE_DELAY);
            count++;
        }
    }
    return count;
}

void charge_step(void) {
    steps++;
    if (steps >= STEPS_PER_SLICE)
        sched_yield();
}

void charge_clock_reading(void) {
    world->now += MICROSECOND;
    charge_step();
}

EXPORT int sched_yield(void) {
    if (self == NULL)
        return ORIGINAL(sched_yield)();
    wait_until(world->now + WAKE_DELAY);
    return 0;
}

/* Other destructors may still take locks, so the thread leaves in glibc's last round of them. */
static void leave_world(void *value) {
    intptr_t round = (intptr_t)value;
    if (round < PTHREAD_DESTRUCTOR_ITERATIONS) {
        pthread_setspecific(exit_key, (void *)(round + 1));
        return;
    }
    wake_address(self, MAX_THREADS);
    self->exists = false;
    self = NULL;
    world->exiting = gettid();
    world_switch_to(world_advance());
}

static void *run_thread(void *argument) {
    struct start *start = argument;
    await_switch(start->thread);
    self = start->thread;
    pthread_setspecific(exit_key, (void *)1);
    return start->function(start->argument);
}

EXPORT int pthread_create(pthread_t *handle, const pthread_attr_t *attributes,
                          void *(*function)(void *), void *argument) {
    if (self == NULL)
        return ORIGINAL(pthread_create)(handle, attributes, function, argument);
    struct thread *thread = world_add_thread(self->vm);
    struct start *start = &starts[thread - world->threads];
    *start = (struct start){thread, function, argument};
    int error = ORIGINAL(pthread_create)(handle, attributes, run_thread, start);
    if (error == 0)
        thread->handle = *handle;
    else
        thread->exists = false;
    return error;
}

EXPORT int pthread_join(pthread_t handle, void **result) {
    for (int i = 0; self != NULL && i < world->thread_limit; i++) {
        struct thread *thread = &world->threads[i];
        if (thread->exists && thread->vm == self->vm && pthread_equal(thread->handle, handle))
            wait_for_address(thread, NEVER);
    }
    return ORIGINAL(pthread_join)(handle, result);
}

/* The conductor has switched to the first thread of this VM before it started the program. */
__attribute__((constructor)) static void enter_world(void) {
    const char *program = basename((const char *)getauxval(AT_EXECFN));
    if (strncmp(program, "beam.", strlen("beam.")) != 0)
        return;
    unsetenv("LD_PRELOAD");
    world_map();
    pthread_key_create(&exit_key, leave_world);
    self = &world->threads[world->running];
}

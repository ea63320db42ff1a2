/* SPDX-License-Identifier: Apache-2.0
 *
 * Mutexes, condition variables and futexes. ERTS and Rust reach the latter through `syscall`. */
#include <linux/futex.h>
#include <linux/membarrier.h>
#include <stdarg.h>
#include <sys/random.h>
#include <unistd.h>

#include "preload.h"

/* Spares most unlocks the search for a waiter. */
static int mutex_waiters;

EXPORT int pthread_mutex_lock(pthread_mutex_t *mutex) {
    if (self == NULL)
        return ORIGINAL(pthread_mutex_lock)(mutex);
    for (;;) {
        int error = pthread_mutex_trylock(mutex);
        if (error != EBUSY)
            return error;
        mutex_waiters++;
        wait_for_address(mutex, NEVER);
        mutex_waiters--;
    }
}

EXPORT int pthread_mutex_unlock(pthread_mutex_t *mutex) {
    if (self != NULL && mutex_waiters > 0)
        wake_address(mutex, MAX_THREADS);
    return ORIGINAL(pthread_mutex_unlock)(mutex);
}

EXPORT int pthread_cond_wait(pthread_cond_t *condition, pthread_mutex_t *mutex) {
    if (self == NULL)
        return ORIGINAL(pthread_cond_wait)(condition, mutex);
    pthread_mutex_unlock(mutex);
    wait_for_address(condition, NEVER);
    return pthread_mutex_lock(mutex);
}

EXPORT int pthread_cond_signal(pthread_cond_t *condition) {
    if (self == NULL)
        return ORIGINAL(pthread_cond_signal)(condition);
    wake_address(condition, 1);
    return 0;
}

EXPORT int pthread_cond_broadcast(pthread_cond_t *condition) {
    if (self == NULL)
        return ORIGINAL(pthread_cond_broadcast)(condition);
    wake_address(condition, MAX_THREADS);
    return 0;
}

static long wait_for_futex(const int *word, int expected, nanos deadline) {
    if (*word != expected)
        return -EAGAIN;
    return wait_for_address(word, deadline) ? 0 : -ETIMEDOUT;
}

static long call_futex(const int *word, int operation, int value, const struct timespec *time) {
    clockid_t clock = operation & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    switch (operation & FUTEX_CMD_MASK) {
    case FUTEX_WAIT:
        return wait_for_futex(word, value, deadline_after(time));
    case FUTEX_WAIT_BITSET:
        return wait_for_futex(word, value, deadline_at(clock, time));
    case FUTEX_WAKE:
    case FUTEX_WAKE_BITSET:
        return wake_address(word, value);
    default:
        fail("this operation on a futex is not simulated");
    }
}

EXPORT long syscall(long number, ...) {
    long a[6];
    va_list arguments;
    va_start(arguments, number);
    for (int i = 0; i < 6; i++)
        a[i] = va_arg(arguments, long);
    va_end(arguments);

    if (self != NULL && number == SYS_futex)
        return to_libc_result(call_futex((int *)a[0], a[1], a[2], (struct timespec *)a[3]));
    if (self != NULL && number == SYS_getrandom)
        return getrandom((void *)a[0], a[1], a[2]);
    /* Each switch is already a memory barrier. */
    if (self != NULL && number == SYS_membarrier && a[0] != MEMBARRIER_CMD_QUERY)
        return 0;
    return to_libc_result(kernel_call(number, a[0], a[1], a[2], a[3], a[4], a[5]));
}

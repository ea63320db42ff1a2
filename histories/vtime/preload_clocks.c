/* SPDX-License-Identifier: Apache-2.0
 *
 * Clocks and sleeps. */
#include <sys/time.h>

#include "preload.h"

/* A longer time, which stands for "for ever", would overflow in a sum. */
#define MAX_SECONDS (NEVER / SECOND / 2)

static nanos offset_of(clockid_t clock) {
    bool is_wall_clock = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    return is_wall_clock ? world->vms[self->vm].wall_offset : 0;
}

nanos to_nanos(const struct timespec *time) {
    if (time->tv_sec > MAX_SECONDS)
        return MAX_SECONDS * SECOND;
    return time->tv_sec * SECOND + time->tv_nsec;
}

nanos deadline_after(const struct timespec *duration) {
    return duration == NULL ? NEVER : world->now + to_nanos(duration);
}

nanos deadline_at(clockid_t clock, const struct timespec *time) {
    return time == NULL ? NEVER : to_nanos(time) - offset_of(clock);
}

EXPORT int clock_gettime(clockid_t clock, struct timespec *time) {
    if (self == NULL)
        return ORIGINAL(clock_gettime)(clock, time);
    charge_clock_reading();
    nanos reading = world->now + offset_of(clock);
    time->tv_sec = reading / SECOND;
    time->tv_nsec = reading % SECOND;
    return 0;
}

EXPORT int gettimeofday(struct timeval *time, void *zone) {
    (void)zone;
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    TIMESPEC_TO_TIMEVAL(time, &now);
    return 0;
}

EXPORT time_t time(time_t *seconds) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (seconds != NULL)
        *seconds = now.tv_sec;
    return now.tv_sec;
}

EXPORT int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time,
                           struct timespec *left) {
    if (self == NULL)
        return ORIGINAL(clock_nanosleep)(clock, flags, time, left);
    wait_until(flags & TIMER_ABSTIME ? deadline_at(clock, time) : deadline_after(time));
    return 0;
}

EXPORT int nanosleep(const struct timespec *duration, struct timespec *left) {
    return to_libc_result(-clock_nanosleep(CLOCK_MONOTONIC, 0, duration, left));
}

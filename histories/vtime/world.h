/* SPDX-License-Identifier: Apache-2.0
 *
 * The world: the clock and the threads of all VMs, in memory that they share with the conductor.
 *
 * Exactly one thread runs at a time, so the world needs no lock. A thread that would block stores
 * the time at which it continues, and switches to the earliest thread. The clock jumps to that time.
 *
 *    driver (Erlang) --commands--> conductor --switch--> thread of a VM --switch--> ...
 *           ^                          |                       |
 *           +-------- replies ---------+------- records -------+
 */
#ifndef WORLD_H
#define WORLD_H

#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <sys/types.h>

typedef int64_t nanos;

#define MICROSECOND ((nanos)1000)
#define MILLISECOND (1000 * MICROSECOND)
#define SECOND (1000 * MILLISECOND)
#define NEVER INT64_MAX

/* The longest time from a wake-up inside a VM until the woken thread runs. */
#define WAKE_DELAY (30 * MICROSECOND)

/* A VM has about 15 threads. Each start of a VM takes a new number. */
enum { MAX_THREADS = 1024, MAX_VMS = 1024, MAX_HOSTS = 64 };

/* The payload that fits the MTU. While MAX_LATE datagrams are late, all others are on time. */
enum { MAX_DATAGRAM = 1472, MAX_LATE = 8192 };

enum { MILLION = 1000000 };
enum { NO_HOST = -1 };

/* The descriptors that each VM inherits: the shared memory, an epoll set of all descriptors for
 * which a thread has waited, and the pipe to the driver. */
enum { WORLD_FD = 200, READINESS_FD = 201, DRIVER_FD = 202 };

enum { NO_DESCRIPTOR = -1, ANY_DESCRIPTOR = -2 };

/* The number of the conductor, both as a thread and as a VM. */
enum { CONDUCTOR = 0 };

struct thread {
    nanos continues_at;
    /* A wake-up of this address, or an event of this descriptor, ends the wait earlier. */
    const void *address;
    int descriptor;
    int vm;
    bool exists;
    /* The futex on which the thread sleeps while others run. */
    atomic_int signals;
    pthread_t handle;
};

/* The faults of the datagrams that a host sends or receives. `history_world` writes this layout. */
struct line {
    int32_t lost_per_million;
    int32_t late_per_million;
    /* The longest delay of a late datagram. */
    nanos delay;
};

/* Addresses and ports have the byte order of the network. */
struct host {
    uint32_t address;
    struct line line;
    /* The mean time of a sync on a slow disk, or else 0. */
    nanos sync_time;
};

struct route {
    int from;
    int to;
    uint16_t from_port;
    uint16_t to_port;
};

struct late_datagram {
    nanos due;
    struct route route;
    size_t size;
    char bytes[MAX_DATAGRAM];
};

struct vm {
    int host;
    bool is_paused;
    /* The wall clock of the VM, minus the clock of the world. */
    nanos wall_offset;
    uint64_t rng;
};

struct world {
    nanos now;
    uint64_t rng;
    /* The longest times for a datagram, for a sync of a file, and for the rare stall of a thread. */
    nanos network_delay;
    nanos disk_delay;
    nanos stall;
    atomic_int running;
    /* A thread that has left the world, and that the kernel may not have removed yet. */
    pid_t exiting;
    /* No thread has this number or a higher one. */
    int thread_limit;
    struct thread threads[MAX_THREADS];
    struct vm vms[MAX_VMS];
    struct host hosts[MAX_HOSTS];
    /* The number of the latest change in any undo log. */
    uint64_t file_changes;
    bool has_faulty_line;
    /* No late datagram is due before this time. */
    nanos next_due;
    int late_count;
    struct late_datagram late[MAX_LATE];
};

/* Begins each packet to or from the driver. `size` is big-endian, and counts the bytes after it. */
struct __attribute__((packed)) header {
    uint32_t size;
    char kind;
    int32_t vm;
    int64_t number;
};

extern struct world *world;

/* Calls the kernel past the preloaded functions. Returns a negative error number for a failure. */
long kernel_call(long number, long a, long b, long c, long d, long e, long f);
#define KERNEL(name, a, b, c, d) \
    kernel_call(SYS_##name, (long)(a), (long)(b), (long)(c), (long)(d), 0, 0)

_Noreturn void fail(const char *what);
uint64_t next_random(uint64_t *rng);

static inline bool is_faulty(const struct line *line) {
    return line->lost_per_million > 0 || line->late_per_million > 0;
}

void world_map(void);
int64_t world_random_up_to(int64_t most);
/* Returns a random time within `delay` from now, to which a stall is sometimes added. */
nanos world_time_within(nanos delay);
struct thread *world_add_thread(int vm);
/* Chooses the thread that runs next, and moves the clock to its time. */
struct thread *world_advance(void);
/* After this, the caller must not use the world until `world_is_running` is true for it. */
void world_switch_to(struct thread *thread);
bool world_is_running(const struct thread *thread);
void world_await_exiting_thread(void);
/* Sends a packet to the driver, with the current time as its number. */
void world_report(char kind, int vm, const void *bytes, size_t size);

#endif

/* SPDX-License-Identifier: Apache-2.0
 *
 * The library that is preloaded into each VM. It replaces the functions of glibc that wait, read a
 * clock or return random bytes. Sockets and files stay those of the kernel, but sends and writes
 * pass the faults of the line and the disk. In any other program, such as the script `erl`, each
 * function acts as its original. */
#ifndef PRELOAD_H
#define PRELOAD_H

#include <dlfcn.h>
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>

#include "world.h"

#define EXPORT __attribute__((visibility("default")))

/* The function of glibc that this library replaces. */
#define ORIGINAL(function)                          \
    ({                                              \
        static __typeof__(function) *original;      \
        if (original == NULL)                       \
            original = dlsym(RTLD_NEXT, #function); \
        original;                                   \
    })

/* The calling thread, or NULL outside the world. */
extern __thread struct thread *self;

/* Each of these lets the other threads run, at most until the deadline. */
void wait_until(nanos deadline);
void wait_for_descriptor(int descriptor, nanos deadline);
/* Returns whether the address was woken. */
bool wait_for_address(const void *address, nanos deadline);

/* Wakes threads of this VM, and returns their number. */
int wake_address(const void *address, int most);

/* Lets a microsecond pass, so that a loop which polls the clock ends. */
void charge_clock_reading(void);

/* Preempts a thread that has not waited for long. */
void charge_step(void);

/* A write may wake a program that the VM has started, so `await_programs` follows each. */
struct msghdr;
void notice_program_start(const struct msghdr *message);
void await_programs(void);

/* The offset of a write that uses the position of its descriptor. */
enum { AT_POSITION = -1 };

/* Saves the length of a file and a range of its bytes, before a call changes them. Returns false,
 * and does nothing, unless the descriptor is a regular file on the disk of the host. */
bool log_change(int file, off_t offset, size_t size);
/* Syncs the file if it was opened with O_SYNC or O_DSYNC. That takes time only on a slow disk. */
void finish_logged_write(int file);

static inline struct host *own_host(void) {
    return &world->hosts[world->vms[self->vm].host];
}

nanos to_nanos(const struct timespec *time);
/* Both return NEVER for NULL. */
nanos deadline_after(const struct timespec *duration);
nanos deadline_at(clockid_t clock, const struct timespec *time);

/* Turns a result of `kernel_call` into that of a function of glibc. */
static inline long to_libc_result(long result) {
    if (result < 0 && result >= -4095) {
        errno = -result;
        return -1;
    }
    return result;
}

#endif

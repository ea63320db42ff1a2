/* SPDX-License-Identifier: Apache-2.0
 *
 * The programs that a VM starts with `open_port`, such as mkdir. They run outside the world, as
 * children of ERTS's erl_child_setup. While one exists, the world stands still after each write of
 * the VM until all of them sleep or have ended. So they take no virtual time. */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "preload.h"

struct activity {
    int processes;
    int sleeping;
    long switches;
};

static pid_t child_setup;
static bool has_programs;

/* The text is empty if the process has ended. */
static void read_process_file(pid_t pid, const char *name, char *text, size_t size) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/task/%d/%s", pid, pid, name);
    long file = KERNEL(open, path, O_RDONLY, 0, 0);
    long length = KERNEL(read, file, text, size - 1, 0);
    KERNEL(close, file, 0, 0, 0);
    text[length > 0 ? length : 0] = '\0';
}

static void add_process_tree(pid_t pid, struct activity *activity) {
    static const char SWITCHES[] = "\nvoluntary_ctxt_switches:";
    static char status[8192];
    read_process_file(pid, "status", status, sizeof status);
    const char *switches = strstr(status, SWITCHES);
    activity->processes++;
    if (switches != NULL && strstr(status, "\nState:\tS") != NULL) {
        /* A process that is preempted on its way to sleep already has the state S. */
        char call[16];
        read_process_file(pid, "syscall", call, sizeof call);
        if (strcmp(call, "running\n") != 0)
            activity->sleeping++;
        activity->switches += atol(switches + strlen(SWITCHES));
    }

    char children[256];
    read_process_file(pid, "children", children, sizeof children);
    char *rest = children;
    for (pid_t child = strtol(rest, &rest, 10); child != 0; child = strtol(rest, &rest, 10))
        add_process_tree(child, activity);
}

/* One process may wake another during a scan, so two scans must agree. */
void await_programs(void) {
    if (self == NULL || !has_programs)
        return;
    struct activity previous = {0};
    for (;;) {
        struct activity current = {0};
        add_process_tree(child_setup, &current);
        if (current.sleeping < current.processes) {
            KERNEL(nanosleep, &(struct timespec){.tv_nsec = 200 * MICROSECOND}, NULL, 0, 0);
        } else if (memcmp(&current, &previous, sizeof current) == 0) {
            has_programs = current.processes > 1;
            return;
        }
        previous = current;
    }
}

/* A VM forks only once. */
EXPORT pid_t fork(void) {
    child_setup = ORIGINAL(fork)();
    if (child_setup == 0)
        self = NULL;
    return child_setup;
}

/* ERTS starts a program by sending its pipes to erl_child_setup. */
void notice_program_start(const struct msghdr *message) {
    const struct cmsghdr *control = CMSG_FIRSTHDR(message);
    if (control != NULL && control->cmsg_level == SOL_SOCKET && control->cmsg_type == SCM_RIGHTS)
        has_programs = true;
}

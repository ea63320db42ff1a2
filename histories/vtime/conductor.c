/* SPDX-License-Identifier: Apache-2.0
 *
 * The port program of `history_world`, and the first process in the namespaces of a world. It is a
 * thread of that world, so the world stands still between two commands. Its end kills all VMs.
 *
 *   conductor PROCESSOR SEED NETWORK_US DISK_US STALL_US
 *
 * It answers each command with a packet 'd' (done) or 'f' (failed). Before that come the packets of
 * the VMs, and 'e' for a VM that has ended. */
#include <arpa/inet.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/personality.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "lines.h"
#include "world.h"

/* Also fits into an empty pipe. */
enum { MAX_TEXT = 32768 };
/* The pids of a VM follow from its number, whatever the commands before it have used. */
enum { FIRST_PID = 1000, PIDS_PER_VM = 100, PID_RANGE = 30000 };

static struct {
    pid_t pid;
    int input;
} processes[MAX_VMS];

static struct thread *self;

static void handle_child_signal(int number) {
    (void)number;
    self->signals++;
}

/* A switch costs least on one processor, and if the woken thread does not preempt its waker. */
static void bind_to_processor(int index) {
    cpu_set_t allowed;
    sched_getaffinity(0, sizeof allowed, &allowed);
    int wanted = index % CPU_COUNT(&allowed);
    int seen = 0;
    for (int processor = 0; processor < CPU_SETSIZE; processor++) {
        if (!CPU_ISSET(processor, &allowed))
            continue;
        if (seen != wanted)
            CPU_CLR(processor, &allowed);
        seen++;
    }
    sched_setaffinity(0, sizeof allowed, &allowed);
    sched_setscheduler(0, SCHED_BATCH, &(struct sched_param){0});
}

static void create_world(void) {
    dup2(STDOUT_FILENO, DRIVER_FD);
    dup2(STDERR_FILENO, STDOUT_FILENO);
    dup2(epoll_create1(EPOLL_CLOEXEC), READINESS_FD);
    dup2(memfd_create("world", MFD_CLOEXEC), WORLD_FD);
    if (ftruncate(WORLD_FD, sizeof *world) != 0)
        fail("the world cannot be created");
    if (personality(ADDR_NO_RANDOMIZE) < 0)
        fail("random addresses cannot be turned off");
    world_map();
    world->next_due = NEVER;
    self = world_add_thread(CONDUCTOR);
    signal(SIGCHLD, handle_child_signal);
}

static void remove_vm(int vm, int status) {
    for (int i = 0; i < world->thread_limit; i++) {
        if (world->threads[i].vm == vm)
            world->threads[i].exists = false;
    }
    close(processes[vm].input);
    unsigned char code = WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
    world_report('e', vm, &code, sizeof code);
}

/* A VM that exits switches to no other thread, so the conductor continues. */
static void reap_running_vm(void) {
    int vm = world->threads[world->running].vm;
    int status;
    if (vm != CONDUCTOR && waitpid(processes[vm].pid, &status, WNOHANG) > 0) {
        remove_vm(vm, status);
        world->running = CONDUCTOR;
        self->continues_at = world->now;
    }
}

static void exit_without_driver(void) {
    struct pollfd driver = {.fd = STDIN_FILENO};
    if (poll(&driver, 1, 0) > 0)
        exit(EXIT_FAILURE);
}

static void await_switch(void) {
    for (;;) {
        int signals = self->signals;
        reap_running_vm();
        if (world_is_running(self))
            break;
        exit_without_driver();
        KERNEL(futex, &self->signals, FUTEX_WAIT, signals, &(struct timespec){.tv_sec = 1});
    }
    world_await_exiting_thread();
}

/* An answer or the exit of a VM ends the run earlier. */
static void run_until(nanos time) {
    self->continues_at = time;
    do {
        lines_send_due_datagrams();
        world_switch_to(world_advance());
        await_switch();
    } while (world->now < self->continues_at);
}

static void set_last_pid(int pid) {
    FILE *file = fopen("/proc/sys/kernel/ns_last_pid", "w");
    if (file == NULL || fprintf(file, "%d", pid) < 0 || fclose(file) != 0)
        fail("the next pid of the namespace cannot be set");
}

static void start_vm(int vm, int host, const char *command) {
    int input[2];
    if (pipe2(input, O_CLOEXEC) != 0)
        fail("a pipe cannot be created");
    set_last_pid(FIRST_PID + vm * PIDS_PER_VM % PID_RANGE);
    world->vms[vm].host = host;
    world->vms[vm].rng = next_random(&world->rng);
    self->continues_at = world->now;
    world_switch_to(world_add_thread(vm));
    pid_t pid = fork();
    if (pid == 0) {
        dup2(input[0], STDIN_FILENO);
        execl("/bin/sh", "sh", "-c", command, NULL);
    }
    if (pid <= 0)
        fail("a VM cannot be started");
    close(input[0]);
    processes[vm].pid = pid;
    processes[vm].input = input[1];
    await_switch();
}

static void kill_vm(int vm) {
    int status;
    kill(processes[vm].pid, SIGKILL);
    waitpid(processes[vm].pid, &status, 0);
    remove_vm(vm, status);
}

static void run_shell(const char *command) {
    static char output[MAX_TEXT];
    FILE *shell = popen(command, "r");
    if (shell == NULL)
        fail("a shell cannot be started");
    size_t size = fread(output, 1, sizeof output, shell);
    world_report(pclose(shell) == 0 ? 'd' : 'f', CONDUCTOR, output, size);
}

static int check_host(int64_t host) {
    if (host < 0 || host >= MAX_HOSTS)
        fail("the number of a host is not below MAX_HOSTS");
    return host;
}

static void set_line(int host, const char *bytes) {
    struct line line;
    memcpy(&line, bytes, sizeof line);
    lines_set(host, line);
}

/* The commands 'h', 'l' and 'w' have a host in the place of the VM. */
static void run_command(struct header command, const char *text, size_t size) {
    switch (command.kind) {
    case 'x':
        run_shell(text);
        return;
    case 'r':
        run_until(command.number);
        break;
    case 'j':
        world->now += command.number;
        break;
    case 's':
        start_vm(command.vm, check_host(command.number), text);
        break;
    case 'k':
        kill_vm(command.vm);
        break;
    case 'p':
        world->vms[command.vm].is_paused = command.number != 0;
        break;
    case 'c':
        world->vms[command.vm].wall_offset = command.number;
        break;
    case 'h':
        lines_add_host(check_host(command.vm), text);
        break;
    case 'l':
        set_line(check_host(command.vm), text);
        break;
    case 'w':
        world->hosts[check_host(command.vm)].sync_time = command.number;
        break;
    case 'i':
        if (write(processes[command.vm].input, text, size) != (ssize_t)size)
            fail("a VM does not take its input");
        break;
    default:
        fail("a command is unknown");
    }
    world_report('d', CONDUCTOR, NULL, 0);
}

int main(int count, char **arguments) {
    if (count != 6 || getpid() != 1)
        fail("the conductor needs five arguments and its own pid namespace");
    bind_to_processor(atoi(arguments[1]));
    create_world();
    world->rng = strtoull(arguments[2], NULL, 10);
    world->network_delay = atoll(arguments[3]) * MICROSECOND;
    world->disk_delay = atoll(arguments[4]) * MICROSECOND;
    world->stall = atoll(arguments[5]) * MICROSECOND;

    struct header command;
    static char text[MAX_TEXT];
    while (fread(&command, sizeof command, 1, stdin) == 1) {
        size_t size = ntohl(command.size) + sizeof command.size - sizeof command;
        if (command.vm >= MAX_VMS)
            fail("the plan starts more VMs than MAX_VMS");
        if (size >= sizeof text || fread(text, 1, size, stdin) != size)
            fail("a command is too long");
        text[size] = '\0';
        run_command(command, text, size);
    }
    return EXIT_SUCCESS;
}

/* SPDX-License-Identifier: Apache-2.0
 *
 * The disk of a host. It is in memory, so a sync only takes time, and ends the undo log of its file.
 * The variables VTIME_DISK and VTIME_UNDO name the disk and the directory of its logs. */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "preload.h"
#include "undo_log.h"

enum { AT_ONCE = -1 };

static dev_t disk;
static char undo_directory[256];

__attribute__((constructor)) static void find_disk(void) {
    const char *disk_path = getenv("VTIME_DISK");
    const char *undo_path = getenv("VTIME_UNDO");
    struct stat status;
    if (disk_path == NULL || undo_path == NULL || stat(disk_path, &status) != 0)
        fail("the disk of the host is unknown");
    disk = status.st_dev;
    snprintf(undo_directory, sizeof undo_directory, "%s", undo_path);
}

static bool is_on_disk(int file, struct stat *status) {
    return self != NULL && fstat(file, status) == 0 && status->st_dev == disk &&
           S_ISREG(status->st_mode);
}

/* The header of a new log is zero. */
static struct undo_header read_header(int log) {
    struct undo_header header = {0};
    KERNEL(pread64, log, &header, sizeof header, 0);
    return header;
}

static void write_log(int log, const void *bytes, size_t size, off_t offset) {
    if (KERNEL(pwrite64, log, bytes, size, offset) != (long)size)
        fail("an undo log cannot be written");
}

/* The descriptor of the VM may be open only for writing. */
static void copy_old_bytes(int log, int file, off_t offset, off_t size) {
    char path[32];
    snprintf(path, sizeof path, "/proc/self/fd/%d", file);
    int reader = KERNEL(open, path, O_RDONLY | O_NOATIME, 0, 0);
    copy_range(log, reader, offset, size);
    close(reader);
}

static void append_record(int file, const struct undo_record *record) {
    char path[PATH_MAX];
    format_undo_path(path, undo_directory, file);
    int log = KERNEL(open, path, O_RDWR | O_CREAT, 0600, 0);
    struct undo_header header = read_header(log);
    header.last_change = record->change;
    write_log(log, &header, sizeof header, 0);
    off_t end = lseek(log, 0, SEEK_END);
    if (record->size > 0)
        copy_old_bytes(log, file, record->offset, record->size);
    write_log(log, record, sizeof *record, end + record->size);
    close(log);
}

bool log_change(int file, off_t offset, size_t size) {
    struct stat status;
    if (!is_on_disk(file, &status))
        return false;
    struct undo_record record = {.length = status.st_size, .modified = status.st_mtim};
    record.change = ++world->file_changes;
    record.offset = offset == AT_POSITION ? lseek(file, 0, SEEK_CUR) : offset;
    if (record.offset < 0)
        return false;
    if (record.offset < record.length) {
        size_t rest = record.length - record.offset;
        record.size = size < rest ? size : rest;
    }
    append_record(file, &record);
    return true;
}

/* Another thread may have changed the file during the sync. Such a change stays in the log. */
static void mark_synced(const char *path, uint64_t change) {
    int log = KERNEL(open, path, O_RDWR, 0, 0);
    if (log == -ENOENT)
        return;
    struct undo_header header = read_header(log);
    if (header.last_change <= change) {
        unlink(path);
    } else if (header.synced_change < change) {
        header.synced_change = change;
        write_log(log, &header, sizeof header, 0);
    }
    close(log);
}

/* A VM that is killed during the wait leaves the log as it is. */
static void sync_until(int file, nanos end) {
    struct stat status;
    char path[PATH_MAX];
    bool has_log = is_on_disk(file, &status);
    if (has_log)
        format_undo_path(path, undo_directory, file);
    uint64_t change = world->file_changes;
    if (end != AT_ONCE)
        wait_until(end);
    if (has_log)
        mark_synced(path, change);
}

static nanos choose_slow_sync_time(void) {
    nanos mean = own_host()->sync_time;
    return mean - mean / 10 + world_random_up_to(mean / 5);
}

void finish_logged_write(int file) {
    if ((fcntl(file, F_GETFL) & O_DSYNC) == 0)
        return;
    sync_until(file, own_host()->sync_time > 0 ? world->now + choose_slow_sync_time() : AT_ONCE);
}

/* A sync also replaces the real time of the file. */
EXPORT int fsync(int file) {
    if (self == NULL)
        return ORIGINAL(fsync)(file);
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    futimens(file, (struct timespec[]){now, now});
    if (own_host()->sync_time > 0)
        sync_until(file, world->now + choose_slow_sync_time());
    else
        sync_until(file, world_time_within(world->disk_delay));
    return 0;
}

EXPORT int fdatasync(int file) {
    return fsync(file);
}

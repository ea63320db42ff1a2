/* SPDX-License-Identifier: Apache-2.0
 *
 * Returns each file of a disk to its last completed sync. No VM of that host may exist.
 *
 *   power_cut DISK UNDO_DIRECTORY */
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "undo_log.h"
#include "world.h"

enum { MAX_OPEN_DIRECTORIES = 16 };

static const char *undo_directory;

static void read_log(int log, void *buffer, size_t size, off_t offset) {
    if (pread(log, buffer, size, offset) != (ssize_t)size)
        fail("an undo log cannot be read");
}

static void undo_changes(int file, int log) {
    struct undo_header header;
    read_log(log, &header, sizeof header, 0);
    off_t position = lseek(log, 0, SEEK_END);
    while (position > (off_t)sizeof header) {
        struct undo_record record;
        position -= sizeof record;
        read_log(log, &record, sizeof record, position);
        if (record.change <= header.synced_change)
            return;
        position -= record.size;
        if (ftruncate(file, record.length) != 0)
            fail("the length of a file cannot be restored");
        lseek(file, record.offset, SEEK_SET);
        copy_range(file, log, position, record.size);
        futimens(file, (struct timespec[]){record.modified, record.modified});
    }
}

static int restore_file(const char *path, const struct stat *status, int kind, struct FTW *place) {
    (void)kind;
    (void)place;
    if (!S_ISREG(status->st_mode))
        return 0;
    int file = open(path, O_WRONLY);
    if (file < 0)
        fail("a file of the disk cannot be opened");
    char log_path[PATH_MAX];
    format_undo_path(log_path, undo_directory, file);
    int log = open(log_path, O_RDONLY);
    if (log >= 0) {
        undo_changes(file, log);
        close(log);
    } else if (errno != ENOENT) {
        fail("an undo log cannot be opened");
    }
    close(file);
    return 0;
}

int main(int count, char **arguments) {
    if (count != 3)
        fail("a power cut needs a disk and the directory of its undo logs");
    undo_directory = arguments[2];
    if (nftw(arguments[1], restore_file, MAX_OPEN_DIRECTORIES, FTW_PHYS) != 0)
        fail("the disk cannot be read");
    return EXIT_SUCCESS;
}

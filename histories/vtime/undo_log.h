/* SPDX-License-Identifier: Apache-2.0
 *
 * The undo log of a file: what a power cut needs to return that file to its last sync.
 *
 * A file without a log has no unsynced change. The logs of a host are in one directory outside its
 * disk, so they need no room there. A log has a header, and then one record for each change:
 *
 *    header | old bytes, record | old bytes, record | ...
 *
 * Each record follows its bytes, because a power cut reads the log from its end. */
#ifndef UNDO_LOG_H
#define UNDO_LOG_H

#include <limits.h>
#include <stdint.h>
#include <sys/types.h>
#include <time.h>

/* The changes of all files of a world are numbered in their order. */
struct undo_header {
    uint64_t last_change;
    /* A completed sync has covered this change, and all before it. */
    uint64_t synced_change;
};

struct undo_record {
    uint64_t change;
    /* The file before the change. */
    off_t length;
    struct timespec modified;
    /* The place of the old bytes in the file. */
    off_t offset;
    off_t size;
};

void format_undo_path(char path[PATH_MAX], const char *directory, int file);
/* Copies to the current position of `to`. */
void copy_range(int to, int from, off_t offset, off_t size);

#endif

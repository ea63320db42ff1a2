/* SPDX-License-Identifier: Apache-2.0
 *
 * What the writer and the reader of an undo log share. */
#include "undo_log.h"

#include <fcntl.h>
#include <stdio.h>
#include <sys/syscall.h>

#include "world.h"

/* The name is the kernel's handle of the file. That survives a rename, and differs for a new file
 * with a reused inode number. */
void format_undo_path(char path[PATH_MAX], const char *directory, int file) {
    union {
        struct file_handle handle;
        char room[sizeof(struct file_handle) + MAX_HANDLE_SZ];
    } found = {.handle.handle_bytes = MAX_HANDLE_SZ};
    int mount;
    if (name_to_handle_at(file, "", &found.handle, &mount, AT_EMPTY_PATH) != 0)
        fail("a file has no handle");
    int length = snprintf(path, PATH_MAX, "%s/", directory);
    for (unsigned i = 0; i < found.handle.handle_bytes; i++)
        length += snprintf(path + length, PATH_MAX - length, "%02x", found.handle.f_handle[i]);
}

void copy_range(int to, int from, off_t offset, off_t size) {
    off_t end = offset + size;
    while (offset < end) {
        if (KERNEL(sendfile, to, from, &offset, end - offset) <= 0)
            fail("the bytes of an undo log cannot be copied");
    }
}

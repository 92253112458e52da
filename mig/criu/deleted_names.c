/* Part of shim.so and sandbox.so: at a dump, finds the name of a file that /proc shows as deleted.
 *
 * CRIU would make a link of its own, which needs a writable directory, and which no checkpoint can keep.
 *
 * The file may still have its name: FUSE unhashes a dentry whose revalidation fails. A file of /dev/shm may have another one in the same
 * directory, as does every semaphore that sem_open(3) creates.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <string.h>
#include <sys/stat.h>

#include "deleted_names.h"

static int is_name_of(int directory, const char *name, const struct stat *file)
{
	struct stat64 named;

	return !fstatat64(directory, name, &named, AT_SYMLINK_NOFOLLOW) && named.st_dev == file->st_dev && named.st_ino == file->st_ino;
}

/* replaces the last part of "DIRECTORY/NAME" by another name of the file in that directory; false when there is none */
static int other_name(char *path, size_t size, const struct stat *file)
{
	char *name = strrchr(path, '/') + 1;
	struct dirent64 *entry;
	int found = 0;

	*name = 0;
	DIR *dir = opendir(path);
	if (!dir)
		return 0;
	for (int all = 0; all < 2 && !found; all++) { /* on a host d_ino may differ from st_ino */
		rewinddir(dir);
		while (!found && (entry = readdir64(dir)))
			found = (all || entry->d_ino == file->st_ino) && is_name_of(dirfd(dir), entry->d_name, file) &&
				strlen(entry->d_name) < size - (size_t)(name - path);
	}
	if (found)
		strcpy(name, entry->d_name);
	closedir(dir);
	return found;
}

ssize_t use_existing_name(const char *link, char *target, ssize_t n, size_t size)
{
	static const char shm[] = "/dev/shm/", gone[] = " (deleted)";
	const ssize_t tail = sizeof gone - 1;
	char path[PATH_MAX];
	struct stat file;

	if (n <= tail || n >= (ssize_t)sizeof path || target[0] != '/' || memcmp(target + n - tail, gone, (size_t)tail))
		return n;
	int saved = errno;
	memcpy(path, target, (size_t)n);
	path[n] = 0;
	if (!stat(link, &file) && S_ISREG(file.st_mode) && file.st_nlink && !is_name_of(AT_FDCWD, path, &file)) {
		path[n - tail] = 0;
		if (is_name_of(AT_FDCWD, path, &file) ||
		    (!strncmp(path, shm, sizeof shm - 1) && other_name(path, size < sizeof path ? size : sizeof path, &file)))
			memcpy(target, path, (size_t)(n = (ssize_t)strlen(path)));
	}
	errno = saved;
	return n;
}

/* Part of shim.so: restores a zombie with its whole exit status, and as the user of the tree.
 *
 * CRIU creates a process that exits at once. It keeps only seven bits of the status, so that 128 would become 0. It also leaves the process
 * root's, so that a signal from its parent would fail with EPERM.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "zombies.h"

void become_owner_for_good(void); /* as_owner.c */

enum { HEADER = 12, DEAD = 2 };
enum { MACHINE = 1 << 3, TASK = 3 << 3 | 2, STATE = 1 << 3, EXIT_CODE = 2 << 3 }; /* protobuf tags */

/* CRIU opens a process's core image just before it creates the process, which inherits this */
static struct { int pid, status; } zombie;

void note_core_image(const char *name, int fd)
{
	/* a zombie's has no registers, so its task_core_entry follows the architecture, and its size fits into one byte */
	struct { unsigned char machine[2], task[2], state[2], code[1], varint[3]; } core;
	int pid, end = 0;

	if (fd < 0 || sscanf(name, "core-%d.img%n", &pid, &end) != 1 || !end || name[end] || !getenv("MIG_LEADERS") ||
	    pread(fd, &core, sizeof core, HEADER) != sizeof core || core.machine[0] != MACHINE || core.task[0] != TASK ||
	    core.state[0] != STATE || core.state[1] != DEAD || core.code[0] != EXIT_CODE)
		return;
	zombie.pid = pid, zombie.status = 0;
	for (unsigned i = 0; i < sizeof core.varint && (!i || core.varint[i - 1] & 0x80); i++)
		zombie.status |= (core.varint[i] & 0x7f) << 7 * i;
}

int prepare_zombie(int sig)
{
	if (zombie.pid != getpid() || !(zombie.status & 0x7f))
		return sig;
	become_owner_for_good();
	return (zombie.status & 0x7f) == SIGRTMAX ? SIGRTMAX : sig; /* CRIU takes it for harmless, and uses SIGABRT */
}

void exit(int code)
{
	if (zombie.pid == getpid() && code == (zombie.status >> 8 & 0x7f)) {
		become_owner_for_good();
		_exit(zombie.status >> 8 & 0xff);
	}
	((void (*)(int))dlsym(RTLD_NEXT, "exit"))(code);
	abort();
}

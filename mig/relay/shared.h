/* The memory that a mount's notification pump (mig/homefs/client/pump.c) shares with the host's relay. pump.py there gives it its size. */
#ifndef RELAY_SHARED_H
#define RELAY_SHARED_H
#include <stdatomic.h>
#include <stdint.h>

enum { GENERATIONS = 1 << 14 }; /* also in mig/homefs/protocol.py */

struct shared {
	uint64_t mount; /* identifies the cache for the mount's other connections */
	_Atomic uint32_t generations[GENERATIONS], total; /* the number of each node's last invalidation, and of the last of all */
	_Atomic uint32_t delivered[GENERATIONS];          /* the low bits of the nodes whose inodes the kernel has or will make (entries.c) */
};
#endif

/* Atomic operations on a word of a semaphore that other processes use concurrently (home.py). Python has none. */
#include <stdint.h>

/* Stores value in the word of 4 or 8 bytes if that equals expected, and returns what the word held. */
uint64_t compare_and_swap(void *word, int size, uint64_t expected, uint64_t value)
{
	if (size == 4)
		return __sync_val_compare_and_swap((uint32_t *)word, (uint32_t)expected, (uint32_t)value);
	return __sync_val_compare_and_swap((uint64_t *)word, expected, value);
}

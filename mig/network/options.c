/* options: which options of a socket are not as usual (options.py).  There are some 90, and a server stands still meanwhile. */
#include <string.h>
#include <sys/socket.h>

enum { MOST = 16 };

struct option {
	int level, name;
	socklen_t size;
	unsigned char value[MOST];
};

/* Puts the index of each that has another value into found, and returns how many these are.  What cannot be read in this state is left out. */
int unusual(int fd, const struct option *usual, int n, int *found)
{
	int count = 0;
	for (int i = 0; i < n; i++) {
		unsigned char value[MOST];
		socklen_t size = MOST;
		if (!getsockopt(fd, usual[i].level, usual[i].name, value, &size) && (size != usual[i].size || memcmp(value, usual[i].value, size)))
			found[count++] = i;
	}
	return count;
}

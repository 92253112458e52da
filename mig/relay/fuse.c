/* fuse: the host's relay answers the FUSE requests to which home's file server always gives the same error (mig/homefs/operations.py).
 *
 * The kernel asks for security.capability before the first write to a file and after each refresh of its attributes, and isatty(3) sends
 * a terminal ioctl for each file that Python opens. Neither reply can be cached, and each would cost a round trip.
 */
#include "fuse.h"
#include <errno.h>
#include <linux/fuse.h>
#include <linux/ioctl.h>
#include <string.h>
#include <unistd.h>

/* Return the errno with which the request always fails, or 0. */
static int constant_error(uint32_t opcode, const unsigned char *body, size_t n)
{
	static const char capability[] = "security.capability";
	struct fuse_ioctl_in in;
	if (opcode == FUSE_GETXATTR && n == sizeof(struct fuse_getxattr_in) + sizeof capability)
		return memcmp(body + sizeof(struct fuse_getxattr_in), capability, sizeof capability) ? 0 : ENODATA;
	if (opcode != FUSE_IOCTL || n < sizeof in)
		return 0;
	memcpy(&in, body, sizeof in);
	return _IOC_TYPE(in.cmd) == 'T' ? ENOTTY : 0;
}

int fuse_answer_locally(int device, const unsigned char *request, size_t n)
{
	struct fuse_in_header in;
	if (n < sizeof in)
		return 0;
	memcpy(&in, request, sizeof in);
	struct fuse_out_header out = {.len = sizeof out, .error = -constant_error(in.opcode, request + sizeof in, n - sizeof in), .unique = in.unique};
	/* If the device refuses the reply, home's reply meets the same error, where it is handled. */
	return out.error && write(device, &out, sizeof out) == sizeof out;
}

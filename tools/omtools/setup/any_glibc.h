/* Included before every source that links with glibc.  Since 2.38 its headers redirect strtol and friends to symbols that older
 * versions lack (__isoc23_strtol and so on).  Turn that off, so that the binaries also run on Debian 12. */
#define _GNU_SOURCE
#include <features.h>
#undef __GLIBC_USE_C2X_STRTOL
#define __GLIBC_USE_C2X_STRTOL 0
#undef __GLIBC_USE_C23_STRTOL
#define __GLIBC_USE_C23_STRTOL 0

"""pin_pages.py FILE FLAG: read FILE (1 MiB), close it, print a line, and exit once FLAG exists.

Descriptor 8 (O_PATH) pins the file's inode, and the pipe at 9 its cached pages.  The kernel can invalidate those, but not reclaim them.
"""

import fcntl
import os
import sys
import time

os.dup2(os.open(sys.argv[1], os.O_PATH), 8)
read_end, write_end = os.pipe()
os.dup2(read_end, 9)
left = fcntl.fcntl(write_end, fcntl.F_SETPIPE_SZ, 1 << 20)
with open(sys.argv[1], "rb") as file:
    while left:
        left -= os.splice(file.fileno(), write_end, left)
print("pinned", flush=True)
while not os.path.exists(sys.argv[2]):
    time.sleep(0.01)

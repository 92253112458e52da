"""Log 0, 1, 2 … to standard output and by syslog(3), until a file appears.  logging_job.py FILE [once]

It connects anew every 40 lines, unless ``once`` is given.
"""

import os
import sys
import syslog
import time

number = 0
while not os.path.exists(sys.argv[1]):
    if number == 0 or (number % 40 == 0 and not sys.argv[2:]):
        syslog.closelog()
        syslog.openlog("logged")
    print(number, flush=True)
    syslog.syslog(str(number))
    number += 1
    time.sleep(0.05)
print("last", number - 1)
sys.exit(7)

"""Log 0, 1, 2 … to standard output and by syslog(3), until a file appears.  logging_job.py FILE"""

import os
import sys
import syslog
import time

number = 0
while not os.path.exists(sys.argv[1]):
    if number % 40 == 0:
        syslog.closelog()
        syslog.openlog("logged")
    print(number, flush=True)
    syslog.syslog(str(number))
    number += 1
    time.sleep(0.05)
print("last", number - 1)
sys.exit(7)

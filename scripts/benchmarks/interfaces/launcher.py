"""`launcher.py FILE PROGRAM ARGUMENT...` runs a program, and writes its CPU seconds and peak MiB to a file.

A child's peak memory starts at that of its parent, so the parent must be a small process.
"""

import ctypes
import os
import sys

if __name__ == "__main__":
    prctl, kill_with_parent = ctypes.CDLL(None).prctl, (1, 9)  # PR_SET_PDEATHSIG, SIGKILL
    prctl(*kill_with_parent)
    if not (pid := os.fork()):
        prctl(*kill_with_parent)
        os.execv(sys.argv[2], sys.argv[2:])
    _, status, usage = os.wait4(pid, 0)
    with open(sys.argv[1], "w") as file:
        print(usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024, file=file)
    sys.exit(os.waitstatus_to_exitcode(status))

"""Run a program that ends together with the process that started this one.

Usage: `python -I -S _run_as_child.py PARENT_PID PROGRAM ARGUMENT...`

This replaces a `preexec_fn`, which may deadlock in a process with threads. The program keeps the
process id. Nothing of mnc is imported, so that it starts in a few milliseconds.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1  # linux/prctl.h

if __name__ == "__main__":
    parent_pid, program = int(sys.argv[1]), sys.argv[2]
    if sys.platform == "linux":
        # SIGKILL also ends a frozen server. Neither server loses data that it has confirmed.
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent_pid:  # the parent has already ended, so no signal will come
            sys.exit(1)
    os.execv(program, sys.argv[2:])  # noqa: S606 - no shell is needed

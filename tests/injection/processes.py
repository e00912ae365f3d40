"""Kill, freeze and restart servers."""

import os
import signal

from tests.injection.faults import Freeze, Kill, Start, Thaw


def freeze(process):
    """Freeze a process, and return once all its threads have stopped."""
    os.kill(process.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)


def thaw(process):
    os.kill(process.pid, signal.SIGCONT)


class ServerTarget:
    """A server that faults are injected into, from the main thread. `start` restarts it."""

    def __init__(self, server, *, start):
        self.server = server
        """The newest process."""
        self._start = start

    def inject(self, fault, /):
        """Apply a fault, which is in effect on return. Raises TypeError for a link fault."""
        match fault:
            case Kill():
                self.server.kill()
            case Start():
                self.server = self._start(self.server)
            case Freeze():
                freeze(self.server)
            case Thaw():
                thaw(self.server)
            case _:
                raise TypeError(f"{fault} can't happen to a process")

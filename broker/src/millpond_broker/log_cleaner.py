"""The process that cleans logs: `python -m millpond_broker.log_cleaner`. A broker starts it for each pass.

It reads a job from its standard input and writes the results to its standard output
(`json_lines`). It ends when its standard input is closed, as it is when the broker ends in any way.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct
import sys
import threading
from typing import Final

NICENESS: Final = 19
"""The lowest priority: the process works while others do not need the processor."""
SLICE_NS: Final = 100_000
"""How long the process may keep a core that another process wants: a tenth of a millisecond, the minimum.
Since Linux 6.6, a running process gets a time slice of a few milliseconds regardless of its priority, and a
broker would have to wait for it. Since 6.12, a process can ask for shorter slices.
"""
SET_ATTRIBUTES: Final = {"x86_64": 314, "aarch64": 274}
"""The number of the system call sched_setattr, by machine. The standard library does not have it."""


def _lower_priority() -> None:
    """Switch to the lowest priority and to short time slices. SCHED_IDLE would disturb others even less, but
    on a busy machine the process would make almost no progress.
    """
    os.setpriority(os.PRIO_PROCESS, 0, NICENESS)
    number = SET_ATTRIBUTES.get(platform.machine())
    if sys.platform == "linux" and number is not None:
        # struct sched_attr: size, policy, flags, nice, priority, runtime, deadline, period
        attributes = struct.pack("=IIQiIQQQ", 48, os.SCHED_OTHER, 0, NICENESS, 0, SLICE_NS, 0, 0)
        # If the call fails, as on older systems, the time slices keep their length.
        ctypes.CDLL(None).syscall(ctypes.c_long(number), 0, attributes, 0)


def _exit_with_broker() -> None:
    while os.read(sys.stdin.fileno(), 1):
        pass
    os._exit(1)


def main() -> None:
    """Read one compaction job from standard input, run it at low priority, and write its results."""
    _lower_priority()
    # Importing takes a tenth of a second of CPU time, so it too runs at the low priority.
    from millpond_broker.storage.gentle_cleaning import clean_gently  # noqa: PLC0415 - see above

    job = sys.stdin.buffer.readline()
    threading.Thread(target=_exit_with_broker, daemon=True).start()
    for line in clean_gently(job):
        sys.stdout.buffer.write(line)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()

"""Makes this Python, and each one that it starts, lack what Python lacks on Windows.

Job objects, shared sockets and file locks of Windows cannot be simulated. `make wine-check` runs them.
"""

import asyncio
import concurrent.futures.thread  # noqa: F401 - it registers for forks as it loads
import os
import random  # noqa: F401 - likewise
import select
import signal
import socket
import sys
import time

MISSING = {
    os: "fork register_at_fork fdatasync pread pwrite pwritev O_CLOEXEC O_DIRECTORY getuid waitid",
    time: "clock_gettime CLOCK_MONOTONIC CLOCK_REALTIME CLOCK_BOOTTIME",
    select: "poll POLLIN POLLOUT POLLERR POLLHUP POLLNVAL",
    signal: "SIGHUP SIGSTOP SIGCONT SIGPIPE pthread_sigmask",
    asyncio: "open_unix_connection",
}
for module, names in MISSING.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.modules["fcntl"] = sys.modules["resource"] = sys.modules["termios"] = None
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job would ignore it
signal.SIGBREAK = signal.SIGUSR1


class Missing:
    def __get__(self, *_):
        raise AttributeError


socket.socket.sendmsg = Missing()
asyncio.selector_events._HAS_SENDMSG = False
asyncio.SelectorEventLoop.add_signal_handler = asyncio.AbstractEventLoop.add_signal_handler


class ProactorLoop(asyncio.SelectorEventLoop):
    """The default loop of Windows cannot watch descriptors."""

    add_reader = asyncio.AbstractEventLoop.add_reader
    add_writer = asyncio.AbstractEventLoop.add_writer
    remove_reader = asyncio.AbstractEventLoop.remove_reader
    remove_writer = asyncio.AbstractEventLoop.remove_writer


asyncio.new_event_loop = asyncio.events.new_event_loop = ProactorLoop

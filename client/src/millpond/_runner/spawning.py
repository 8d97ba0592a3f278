"""Starts a process of a pool, exchanges messages with it, and ends it.

The process is a new interpreter. A fork would lack the threads of gRPC and of the program.

`pool.py` has a `Process` for each child.
"""

from __future__ import annotations

import asyncio
import json
import multiprocessing.spawn
import pickle
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Any, Final, Self

from millpond._platform import system
from millpond._runner import forks
from millpond._runner.frames import READ_BYTES, Frames, Setup, frame
from millpond._runner.handlers import Work

END_SECONDS: Final = 5.0
"""How long a process without jobs may take to exit, including its exit handlers. Then it is killed."""
POLL_SECONDS: Final = 0.5
"""The interval of checks whether a process is alive. One of its children may keep its socket open."""
REAP_SECONDS: Final = 0.005
"""The interval of checks for the exit status, once the process's socket has closed."""

_PROGRAM: Final = (
    "import json, sys; sys.path[:] = json.loads(sys.argv[1]);"
    "from millpond._runner.child import main; "
    "main(*sys.argv[2:])"
)
"""What the new interpreter runs: it adopts this process's `sys.path`, and calls `child.main`."""
_MAIN_MODULE_KEYS: Final = ("sys_argv", "init_main_from_name", "init_main_from_path")
"""The parts of `multiprocessing`'s preparation data that a child needs to import the main module."""


def setup_of(work: Work, concurrency: int) -> Setup:
    """Return the setup that each process is sent. Raises TypeError for functions that it could not import."""
    assert work.pool is not None, "that is why"
    try:
        functions = pickle.dumps((work.handler, work.arounds, work.on_start))
    except Exception as error:  # pickling the program's own objects may raise anything
        raise TypeError(
            f"for run_in='process', the handler and its hooks must be functions of a module: {error}"
        ) from error
    has_method = multiprocessing.get_start_method(allow_none=True) is not None
    preparation = multiprocessing.spawn.get_preparation_data("millpond")
    # `get_preparation_data` has fixed the start method. Undo that, since the program may want to choose.
    if not has_method:
        multiprocessing.set_start_method(None, force=True)
    main: dict[str, Any] = {name: preparation[name] for name in _MAIN_MODULE_KEYS if name in preparation}
    has_requests = work.reply is not None
    tells_memory = work.pool.memory_bytes_max is not None
    return Setup(main, functions, concurrency, work.limit_s, has_requests, tells_memory)


class Process:
    """One child process of a pool and the socket to it. Created by `started`."""

    def __init__(
        self, family: system.Family, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.pid: Final = family.process.pid
        self._family = family
        self._process = family.process
        self._reader = reader
        self._writer = writer
        self._loop = asyncio.get_running_loop()
        self._kill_at: float | None = None
        """When the process is killed unless it has exited. None until it is asked to exit."""

    @classmethod
    @asynccontextmanager
    async def started(cls, setup: Setup) -> AsyncIterator[Self]:
        """Start a process, which has ended when the block is left. Raises OSError."""
        ours, theirs = socket.socketpair()
        with ours, forks.private(ours), ExitStack() as stack:
            with theirs:
                # Nothing is sent on this pair. The child is killed when `held` closes, as at this process's
                # death.
                held, lifeline = map(stack.enter_context, socket.socketpair())
                stack.enter_context(forks.private(held))
                with lifeline:
                    arguments = "-c", _PROGRAM, json.dumps([*map(str, sys.path)])
                    family = system.Family(arguments, theirs, lifeline)
                stack.callback(family.release)
            writer = None
            try:
                reader, writer = await asyncio.open_connection(sock=ours, limit=READ_BYTES)
                process = cls(family, reader, writer)
                process.send(setup)
                yield process
            finally:
                if writer is not None:
                    writer.transport.abort()
                if family.process.poll() is None:
                    family.kill()
                    with suppress(subprocess.TimeoutExpired):
                        family.process.wait(END_SECONDS)

    def send(self, *items: object) -> None:
        """Send the process a message, unless it is ending."""
        if self._kill_at is None and not self._writer.is_closing():
            self._writer.write(frame(*items))

    def end(self) -> None:
        """Ask the process to exit."""
        if self._kill_at is None:
            self._kill_at = self._loop.time() + END_SECONDS
            with suppress(OSError):
                self._writer.write_eof()

    def kill(self) -> None:
        """Kill the process, and the processes that its jobs have started."""
        if self._process.returncode is None:
            self._family.kill()

    async def listen(self, on_message: Callable[[tuple[Any, ...]], None]) -> str:
        """Pass on the process's messages until it has ended. Return how, as in "was killed by SIGSEGV"."""
        frames = Frames()
        poll_timer = self._loop.call_later(POLL_SECONDS, lambda: None)

        def poll_process() -> None:
            nonlocal poll_timer
            if self._process.poll() is not None:
                # End the reading below, even if a grandchild keeps the socket open. What the process has sent
                # can still be read.
                with suppress(OSError):
                    self._writer.get_extra_info("socket").shutdown(socket.SHUT_RD)
            elif self._kill_at is not None and self._loop.time() >= self._kill_at:
                self.kill()
            poll_timer = self._loop.call_later(POLL_SECONDS, poll_process)

        poll_process()
        try:
            with suppress(ConnectionError):
                while data := await self._reader.read(READ_BYTES):
                    for items in frames.add(data):
                        on_message(items)
            was_told_to_end = self._kill_at is not None
            self.end()
            while (status := self._process.poll()) is None:  # noqa: ASYNC110 - it is ending, or is killed
                await asyncio.sleep(REAP_SECONDS)
        finally:
            poll_timer.cancel()
        # After a crash, the processes that its jobs have started would continue beside those jobs' next
        # attempts.
        if not was_told_to_end:
            self._family.kill()
        if status >= 0:
            return f"ended with status {status}"
        names = {member.value: member.name for member in signal.Signals}
        return f"was killed by {names.get(-status, f'signal {-status}')}"

"""`millpond work --processes N`: runs the same command several times, and replaces processes that die.

Each one tells every second over a pipe how it gets on. It ends when the pipe breaks, because its parent is
gone.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final, NoReturn

from millpond.cli import FAILED, USAGE_ERROR, Terminated
from millpond.cli.output import say

PIPE_VARIABLE: Final = "MILLPOND_WORK_PIPE"
"""Set in the environment of the processes: where to tell."""

TELL_S: Final = 1.0
SILENT_S: Final = 15.0
"""A process that is silent for this long is unhealthy. It also has this long to start."""
RESTART_S: Final = (1.0, 2.0, 5.0, 10.0, 30.0)
"""Before a process that died is replaced, longer each time."""
STEADY_S: Final = 60.0
"""The time after which an earlier death does not count any more."""
LOOK_S: Final = 0.1


class _Process:
    """One of the processes, and those that take its place."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.deaths = 0
        self.start_at = time.monotonic()
        self.running: subprocess.Popen[bytes] | None = None
        self.status: int | None = None
        """How it ended, if it is not to be replaced."""
        self.troubles: list[str] = []
        self.heard_at = self.started_at = self.start_at

    def start(self) -> None:
        reader, writer = os.pipe()
        words = [sys.executable, "-m", "millpond", *sys.argv[1:]]
        try:
            self.running = subprocess.Popen(  # noqa: S603 - this very command
                words,
                env={**os.environ, PIPE_VARIABLE: str(writer)},
                pass_fds=(writer,),
                process_group=0,  # Ctrl-C reaches only this process, which passes it on
            )
        finally:
            os.close(writer)
        self.heard_at = self.started_at = time.monotonic()
        self.troubles = []
        threading.Thread(target=self._listen, args=(reader,), daemon=True).start()

    def _listen(self, reader: int) -> None:
        with open(reader, encoding="utf-8") as lines:
            for line in lines:
                self.troubles, self.heard_at = json.loads(line), time.monotonic()

    def look(self) -> None:
        """Notice that it has ended, and replace it when its time has come."""
        now = time.monotonic()
        if self.running is None:
            if self.status is None and now >= self.start_at:
                self.start()
            return
        status = self.running.poll()
        if status is None:
            return
        self.running = None
        if status in (0, FAILED, USAGE_ERROR):
            self.status = status
            return
        self.deaths = 1 if now - self.started_at >= STEADY_S else self.deaths + 1
        pause_s = RESTART_S[min(self.deaths, len(RESTART_S)) - 1]
        self.start_at = now + pause_s
        what = f"was killed by signal {-status}" if status < 0 else f"ended with status {status}"
        say(f"process {self.number} {what}; it starts again in {pause_s:g} s")

    def ill(self) -> list[str]:
        """What is wrong with it."""
        if (silent_s := time.monotonic() - self.heard_at) >= SILENT_S and self.status is None:
            return [f"process {self.number} has been silent for {silent_s:.0f} s"]
        return [f"process {self.number}: {trouble}" for trouble in self.troubles]


class Processes:
    """See the module."""

    def __init__(self, count: int) -> None:
        self._processes = [_Process(number + 1) for number in range(count)]

    def troubles(self) -> list[str]:
        """What is wrong with any of them."""
        return [trouble for process in self._processes for trouble in process.ill()]

    def run(self) -> int:
        """Until all have ended by themselves, or one says that the command cannot work. Returns the exit
        status.

        SIGTERM and Ctrl-C end them, and raise Terminated and KeyboardInterrupt then.
        """
        signal.signal(signal.SIGTERM, _terminate)
        try:
            while any(process.status is None for process in self._processes):
                for process in self._processes:
                    process.look()
                if failed := next((process.status for process in self._processes if process.status), None):
                    return failed
                time.sleep(LOOK_S)
            return 0
        finally:
            self._end()

    def _end(self) -> None:
        running = [process.running for process in self._processes if process.running is not None]
        for each in running:
            each.terminate()
        try:
            for each in running:
                each.wait()
        except BaseException:  # a second signal: at once
            for each in running:
                each.kill()
            raise


def _terminate(_number: int, _frame: FrameType | None) -> NoReturn:
    raise Terminated


@contextmanager
def telling(troubles: Callable[[], list[str]]) -> Iterator[None]:
    """In such a process: tell the parent how it gets on."""
    pipe, ended = int(os.environ[PIPE_VARIABLE]), threading.Event()

    def tell() -> None:
        while True:
            try:
                os.write(pipe, json.dumps(troubles()).encode() + b"\n")
            except OSError:  # the parent is gone
                os.kill(os.getpid(), signal.SIGTERM)
                return
            if ended.wait(TELL_S):
                return

    thread = threading.Thread(target=tell, name="millpond-tell", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()

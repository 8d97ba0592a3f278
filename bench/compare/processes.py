"""Servers of others as processes on loopback, and what they use."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from bench.compare.system import Skipped

START_SECONDS_MAX: Final = 120.0
END_SECONDS_MAX: Final = 3.0
"""The last nodes of a cluster wait for a quorum that is gone, and their data is discarded anyway."""


def program(name: str, *places: str) -> str:
    """The path of a program, on the PATH or in one of these places. Raises Skipped."""
    for place in (*places, shutil.which(name)):
        if place is not None and Path(place).exists():
            return str(Path(place).absolute())
    raise Skipped(f"{name} is not installed")


def output(*command: str, environment: Mapping[str, str] | None = None) -> str:
    """What a command prints. Raises SubprocessError."""
    variables = {**os.environ, **(environment or {})}
    return subprocess.run(
        command, capture_output=True, text=True, check=True, env=variables, timeout=START_SECONDS_MAX
    ).stdout


def ports(count: int) -> list[int]:
    """Free ones."""
    with ExitStack() as stack:
        found = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in found]


@contextmanager
def running(
    command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None
) -> Iterator[None]:
    """A server, which ends with this."""
    with log.open("wb") as file:
        process = subprocess.Popen(
            command, stdout=file, stderr=file, env={**os.environ, **(environment or {})}, cwd=log.parent
        )
        try:
            yield
        finally:
            process.terminate()
            try:
                process.wait(END_SECONDS_MAX)
            except subprocess.TimeoutExpired:
                for pid in with_descendants([process.pid]):
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                process.wait()


def until(works: Callable[[], Any], errors: type[Exception]) -> Any:
    """What it returns, once it does."""
    deadline = time.monotonic() + START_SECONDS_MAX
    while True:
        try:
            return works()
        except errors:
            if time.monotonic() >= deadline:
                raise
            time.sleep(0.2)


def until_listening(on: Iterable[int]) -> None:
    """Wait until there is a server at each of these ports."""
    for port in on:
        until(lambda port=port: socket.create_connection(("127.0.0.1", port)).close(), ConnectionRefusedError)


def children(pid: int) -> set[int]:
    """Of all threads of a process."""
    found = set()
    for thread in Path(f"/proc/{pid}/task").glob("*"):
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            found |= set(map(int, (thread / "children").read_text().split()))
    return found


def with_descendants(pids: Iterable[int]) -> set[int]:
    """Some servers are started by a script."""
    return {each for pid in pids for each in (pid, *with_descendants(children(pid)))}


def cpu_seconds(pids: Iterable[int]) -> float:
    """What these processes have used so far."""
    return sum(int(fields[11]) + int(fields[12]) for fields in _states(pids)) / os.sysconf("SC_CLK_TCK")


def memory_mib(pids: Iterable[int]) -> float:
    """What they have resident now."""
    return sum(int(fields[21]) for fields in _states(pids)) * os.sysconf("SC_PAGE_SIZE") / 2**20


def _states(pids: Iterable[int]) -> Iterator[list[str]]:
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            yield Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()

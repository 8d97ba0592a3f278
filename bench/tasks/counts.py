"""What one task costs in system calls, messages and syncs: `python -m bench.tasks.counts`.

It needs `strace`, `ss` and a C compiler. An earlier release is counted beside this version.
"""

from __future__ import annotations

import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from bench.compare import processes
from bench.tasks.__main__ import Turns
from bench.tasks.contenders import CONTENDERS, YARDSTICKS, Contender, Started, start

SECONDS: Final = 10.0
WARMING_SECONDS: Final = 2.0
REST_SECONDS: Final = 4.0
"""For the bookkeeping of earlier tasks to end."""
COUNTING_SYNC_MS: Final = 0.001
"""Any delay makes the preloaded library count syncs."""

_CONNECTION: Final = re.compile(r"(\S+) +(\S+) +users:\(\(\"[^\"]*\",pid=(\d+).*\n.*data_segs_out:(\d+)")


@contextmanager
def _warm(contender: Contender) -> Iterator[tuple[Started, Turns]]:
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as directory, ExitStack() as stack:
        started = start(contender, Path(directory), stack, COUNTING_SYNC_MS)
        turns = Turns(started, stack)
        for _ in range(2):  # the first may go to connecting
            turns.take("alone", WARMING_SECONDS)
        yield started, turns


def _sleeps_of_other_threads(pid: int) -> int:
    threads = [path for path in Path(f"/proc/{pid}/task").iterdir() if path.name != str(pid)]
    found = (re.search(r"\nvoluntary_ctxt_switches:\s*(\d+)", (it / "status").read_text()) for it in threads)
    return sum(int(each[1]) for each in found if each is not None)


def _system_calls(turns: Turns) -> float:
    """Of all threads of the caller, without the sleep after each task."""
    with tempfile.NamedTemporaryFile("r") as summary:
        command = (processes.program("strace"), "-qfc", "-o", summary.name, "-p", str(turns.caller_pid))
        with subprocess.Popen(command) as strace:
            time.sleep(1.0)
            jobs = turns.take("alone", WARMING_SECONDS)["jobs"]
            strace.send_signal(signal.SIGINT)
        return int(summary.read().splitlines()[-1].split()[3]) / jobs - 1


def _messages_between(pids: set[int]) -> int:
    """The TCP segments with data that these processes have sent to each other."""
    connections = _CONNECTION.findall(processes.output(processes.program("ss"), "-tinpH"))
    own = {local for local, _, pid, _ in connections if int(pid) in pids}
    return sum(int(count) for local, peer, _, count in connections if local in own and peer in own)


def count_caller(name: str, contender: Contender) -> None:
    """Print what a lone task costs its caller, with one broker."""
    with _warm(contender) as (_, turns):
        before = _sleeps_of_other_threads(turns.caller_pid)
        jobs = turns.take("alone", WARMING_SECONDS)["jobs"]
        wakes = (_sleeps_of_other_threads(turns.caller_pid) - before) / jobs
        print(f"{name}: {_system_calls(turns):.1f} system calls; other threads wake {wakes:.2f} times")


def count_brokers(name: str, contender: Contender) -> None:
    """Print what a task adds to the traffic of three idle brokers, at 8 tasks a second."""
    with _warm(contender) as (started, turns):
        pids = processes.with_descendants(started.server_pids)
        time.sleep(REST_SECONDS)
        before, began = _messages_between(pids), time.monotonic()
        time.sleep(SECONDS / 2)
        idle_rate = (_messages_between(pids) - before) / (time.monotonic() - began)

        before, syncs, began = _messages_between(pids), started.disk.syncs, time.monotonic()
        jobs = turns.take("trickle", SECONDS)["jobs"]
        messages = _messages_between(pids) - before - idle_rate * (time.monotonic() - began)
        print(f"{name}: {messages / jobs:.1f} messages, and {(started.disk.syncs - syncs) / jobs:.1f} syncs")


if __name__ == "__main__":
    for its_name in ("millpond", "earlier"):
        count_caller(its_name, (CONTENDERS | YARDSTICKS)[its_name])
    for its_name in ("millpond, three brokers", "earlier, three brokers"):
        count_brokers(its_name, (CONTENDERS | YARDSTICKS)[its_name])

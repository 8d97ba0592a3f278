"""Lets the systems of one setting take turns at each work, round by round.

All their servers run meanwhile.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench.compare import processes
from bench.compare.client import WARM_SECONDS, Found, Order
from bench.compare.settings import MEMBERS, WORKS, Setting, Work
from bench.compare.slow_disk import slowed
from bench.compare.system import Skipped
from bench.compare.systems import load
from bench.other_load import undisturbed

SECONDS: Final = 1.5
"""For which records are sent in one round, unless `BYTES_MAX` of them are sent sooner."""
WARMING_SECONDS: Final = 6.0
BYTES_MAX: Final = 200_000_000
FILLED_RECORDS: Final = 1_000_000
"""What there is to read, unless a system does not take so many within `FILL_SECONDS`."""
FILLED_JOBS: Final = 200_000
FILL_SECONDS: Final = 3.0
SETTLE_SECONDS: Final = 0.5
"""For readers to subscribe, and for the members of a group to agree."""
PROCESS_SECONDS_MAX: Final = 150.0


class Failed(Exception):
    """A system has not done a work. The text says how."""


@dataclass
class Measured:
    """One system at one work."""

    setting: str
    work: str
    system: str
    version: str
    rounds: list[float]
    """Records a second in each round; for latencies its median in ms."""
    p99_ms: float | None
    server_cpu_seconds: float
    """Of all nodes, for a million records."""
    client_cpu_seconds: float
    memory_mib: float
    """Of all nodes, afterwards."""
    other_cores: float
    """What other programs took meanwhile."""

    @property
    def median(self) -> float:
        """Of the rounds."""
        return median(self.rounds)


class Contender:
    """A system whose servers run. Raises Skipped."""

    def __init__(self, name: str, directory: Path, setting: Setting, stack: ExitStack) -> None:
        self.name, self.system, self._setting = name, load(name), setting
        before = processes.children(os.getpid())
        directory.mkdir()
        if setting.sync_ms and not self.system.can_be_slowed:
            raise Skipped("its syncs do not pass the C library, so they cannot be slowed alike")
        with slowed(directory, setting.sync_ms) as self.disk:
            self.server = self.system.serve(directory, setting, stack)
        self._started = processes.children(os.getpid()) - before
        self._filled: dict[str, int] = {}
        self._numbers = count()

    def round(self, work: Work, seconds: float) -> Found:
        """Do a work once."""
        size, producers = self._setting.size, self._setting.producers
        if work.rate:
            topic = self._topic(work, f"followed-{next(self._numbers)}", 0)
            records = int((WARM_SECONDS + seconds) * work.rate)
            order = self._order(topic, work, work.call, records=records, rate=work.rate)
            return self._run([order, order._replace(call="offer")], SETTLE_SECONDS)
        if work.purpose == "sent":
            topic, records = self._topic(work, "sent", 0), BYTES_MAX // size // producers
            return self._run(
                [self._order(topic, work, work.call, records=records, seconds=seconds, clients=work.clients)]
                * producers
            )
        if work.purpose == "jobs":
            topic = self._topic(work, f"jobs-{next(self._numbers)}", FILLED_JOBS, seconds)
        else:
            topic = self._topic(work, work.purpose, FILLED_RECORDS)
        group = f"group-{next(self._numbers)}"
        order = self._order(topic, work, work.call, records=self._filled[topic], group=group)
        found = self._run([order] * MEMBERS, SETTLE_SECONDS) if work.call == "join" else self._run([order])
        if found["records"] != order.records:
            raise Failed(f"it read {found['records']} of {order.records} records")
        return found

    def _topic(self, work: Work, name: str, records: int, seconds: float = FILL_SECONDS) -> str:
        """Make a topic and fill it, unless it is there."""
        if name not in self._filled:
            self._run([self._order(name, work, "create", rate=work.rate)])
            filling = self._order(name, work, "send_each", records=records, seconds=seconds)
            self._filled[name] = int(self._run([filling])["records"]) if records else 0
        return name

    def _order(self, topic: str, work: Work, call: str, **more: Any) -> Order:
        return Order(self.name, self.server.address, asdict(self._setting), topic, work.purpose, call, **more)

    def _run(self, orders: Sequence[Order], settle_seconds: float = 0.0) -> Found:
        """Have a process for each order, let all begin at once, and add up what they find."""
        with ExitStack() as stack:
            clients = [_start(order, self.server.python_path, stack) for order in orders]
            for client in clients:
                client.stdout.readline()
            time.sleep(settle_seconds)
            pids = processes.with_descendants(self._started)
            before, began = processes.cpu_seconds(pids), time.monotonic()
            for client in clients:
                client.stdin.close()
            lines = [client.stdout.readline() for client in clients]
            if not all(lines):
                raise Failed(f"its client ended without a result in `{orders[0].call}`")
            used = processes.cpu_seconds(pids) - before
        found = [json.loads(line) for line in lines]
        total = found[0] | {name: sum(each[name] for each in found) for name in ("records", "cpu")}
        if "ended" in total:
            total["rate"] = total["records"] / (max(each["ended"] for each in found) - began)
        return total | {"server_cpu": used, "memory": processes.memory_mib(pids)}


def _start(order: Order, python_path: Sequence[str], stack: ExitStack) -> Any:
    command = (sys.executable, "-m", "bench.compare.client", json.dumps(order._asdict()))
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(python_path)} if python_path else None
    process = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    )
    stack.enter_context(process)
    stack.callback(process.kill)
    limit = threading.Timer(PROCESS_SECONDS_MAX, process.kill)
    limit.start()
    stack.callback(limit.cancel)
    return process


def measure(
    setting: Setting, names: Sequence[str], rounds: int, skipped: dict[str, str]
) -> Iterator[Measured]:
    """Measure the systems of one setting in turns.

    `skipped` gets the reasons for systems that are left out.
    """
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as directory, ExitStack() as stack:
        contenders = []
        for number, name in enumerate(names):
            try:
                contenders.append(Contender(name, Path(directory, str(number)), setting, stack))
            except Skipped as reason:
                skipped[f"{name} ({setting})"] = str(reason)
        for name in setting.works:
            found, other_cores = undisturbed(partial(_take_turns, setting, name, contenders, rounds, skipped))
            for each, its in found.items():
                yield _measured(setting, name, each, its, other_cores)


def _take_turns(
    setting: Setting, name: str, contenders: Sequence[Contender], rounds: int, skipped: dict[str, str]
) -> dict[Contender, list[Found]]:
    work = WORKS[name]
    found = {each: [] for each in contenders if hasattr(each.system.client, work.call)}
    for _ in range(rounds):
        for each, its in list(found.items()):
            try:
                if each.system.needs_warming and not its:
                    each.round(work, SECONDS if work.rate else WARMING_SECONDS)
                syncs = each.disk.syncs
                its.append(each.round(work, SECONDS))
                if setting.sync_ms and work.is_latency and each.disk.syncs == syncs:
                    raise Failed("none of its syncs was slowed")
            except Failed as reason:  # what the others have measured is worth keeping
                skipped[f"{each.name} ({setting}, {name})"] = f"FAILED: {reason}"
                del found[each]
    return found


def _measured(
    setting: Setting, work: str, contender: Contender, rounds: list[Found], other_cores: float
) -> Measured:
    is_latency = WORKS[work].is_latency
    return Measured(
        setting=str(setting),
        work=work,
        system=contender.name,
        version=contender.server.version,
        rounds=[each["p50" if is_latency else "rate"] for each in rounds],
        p99_ms=median(each["p99"] for each in rounds) if is_latency else None,
        server_cpu_seconds=median(1e6 * each["server_cpu"] / each["records"] for each in rounds),
        client_cpu_seconds=median(1e6 * each["cpu"] / each["records"] for each in rounds),
        memory_mib=rounds[-1]["memory"],
        other_cores=other_cores,
    )

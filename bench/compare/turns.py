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
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from bench.compare import processes
from bench.compare.client import WARM_SECONDS, Found, Order
from bench.compare.searches import highest_rate, is_warm
from bench.compare.settings import MEMBERS, WORKS, Setting, Work
from bench.compare.slow_disk import Speed, slowed
from bench.compare.system import Server, Skipped, System
from bench.compare.systems import load
from bench.other_load import ATTEMPTS, undisturbed

BYTES_MAX: Final = 200_000_000
FILLED_RECORDS: Final = 1_000_000
"""What there is to read, unless a system does not take so many within `FILL_SECONDS`."""
FILLED_JOBS: Final = 200_000
FILLED_MODELS: Final = 40_000
FILL_SECONDS: Final = 3.0
SETTLE_SECONDS: Final = 0.5
"""For readers to subscribe, and for the members of a group to agree."""
PROCESS_SECONDS_MAX: Final = 150.0


class Plan(NamedTuple):
    """How long and how often each work is measured."""

    rounds: int = 3
    seconds: float = 1.5
    """For which records are sent in one round, unless `BYTES_MAX` of them are sent sooner."""
    warm_seconds: float = 50.0
    """The longest warm-up for one work."""
    attempts: int = ATTEMPTS


class Servers(NamedTuple):
    """The running servers of a system."""

    server: Server
    pids: set[int]
    disk: Speed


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
    """The result of each round, in the work's unit. A latency is the round's median."""
    p99_ms: float | None
    server_cpu_seconds: float
    """Of all nodes, for a million records."""
    client_cpu_seconds: float
    memory_mib: float
    """Of all nodes, afterwards."""
    other_cores: float
    """What other programs took meanwhile."""
    p99_rounds: list[float]
    warm_up: list[float]
    """The results of the warm-up rounds."""
    backfill_mb_per_second: float = 0.0

    @property
    def median(self) -> float:
        """Of the rounds."""
        return median(self.rounds)


def _serve(system: System, directory: Path, setting: Setting, stack: ExitStack) -> Servers:
    """Start a system's servers. Raises Skipped."""
    before = processes.children(os.getpid())
    directory.mkdir()
    if setting.sync_ms and not system.can_be_slowed:
        raise Skipped("its syncs do not pass the C library, so they cannot be slowed alike")
    with slowed(directory, setting.sync_ms) as disk:
        server = system.serve(directory, setting, stack)
    return Servers(server, processes.children(os.getpid()) - before, disk)


class Contender:
    """A system whose servers run. Its client processes and topics are reused across rounds and works."""

    def __init__(self, name: str, servers: Servers, setting: Setting, stack: ExitStack) -> None:
        self.name, self.system, self._setting = name, load(name), setting
        self.server, self._started, self.disk = servers
        self._filled: dict[str, int] = {}
        self._numbers = count()
        self._clients: list[subprocess.Popen[str]] = []
        stack.callback(self._stop_clients)

    def round(self, work: Work, seconds: float) -> Found:
        """Do a work once."""
        size, producers = self._setting.size, self._setting.producers
        if work.p99_ms_max:
            return self._search(work, seconds)
        if work.purpose == "keyed":
            return self._keyed(work, seconds)
        if work.rate:
            topic = self._topic(work, f"followed-{next(self._numbers)}", 0)
            records = int((WARM_SECONDS + seconds) * work.rate)
            order = self._order(topic, work, work.call, records=records, rate=work.rate)
            orders = [order, order._replace(call="offer")]
            for number in range(work.backfills):
                topic = self._topic(WORKS["each"], f"backfill-{number}", 0)
                orders.append(self._order(topic, WORKS["each"], "backfill", seconds=WARM_SECONDS + seconds))
            return self._run(orders, SETTLE_SECONDS)
        if work.purpose == "sent":
            topic, records = self._topic(work, "sent", 0), BYTES_MAX // size // producers
            return self._run(
                [self._order(topic, work, work.call, records=records, seconds=seconds, clients=work.clients)]
                * producers
            )
        if work.purpose == "jobs":
            topic = self._topic(work, f"jobs-{next(self._numbers)}", FILLED_JOBS, seconds)
        elif work.purpose == "models":
            topic = self._topic(work, work.purpose, FILLED_MODELS)
        else:
            topic = self._topic(work, work.purpose, FILLED_RECORDS)
        group = f"{topic}-{next(self._numbers)}"
        order = self._order(topic, work, work.call, records=self._filled[topic], group=group)
        found = self._run([order] * MEMBERS, SETTLE_SECONDS) if work.call == "join" else self._run([order])
        if found["records"] != order.records:
            raise Failed(f"it read {found['records']} of {order.records} records")
        return found

    def _keyed(self, work: Work, seconds: float) -> Found:
        topic = self._topic(work, f"keyed-{work.partitions}", 0)
        if not work.rate:
            records = BYTES_MAX // self._setting.size
            return self._run([self._order(topic, work, work.call, records=records, seconds=seconds)])
        records = int((WARM_SECONDS + seconds) * work.rate / work.producers) * work.producers
        reader = self._order(topic, work, work.call, records=records, rate=work.rate)
        return self._run([reader, *[reader._replace(call="offer_keyed")] * work.producers])

    def _search(self, work: Work, seconds: float) -> Found:
        tried: dict[int, Found] = {}

        def passes(rate: int) -> bool:
            tried[rate] = self._keyed(work._replace(rate=rate), seconds)
            print(f"{self.name} at {rate:,}/s: p99 {tried[rate]['p99']:.1f} ms", file=sys.stderr)
            return tried[rate]["p99"] < work.p99_ms_max

        rate = highest_rate(passes)
        return tried[rate or min(tried)] | {"rate": rate}

    def _topic(self, work: Work, name: str, records: int, seconds: float = FILL_SECONDS) -> str:
        """Make a topic and fill it, unless it is there."""
        name += "" if self.system.client.can_sync else "-unsynced"
        if name not in self._filled:
            self._run([self._order(name, work, "create", rate=work.rate)])
            call = "model_writer" if work.purpose == "models" else "send_each"
            filling = self._order(name, work, call, records=records, seconds=seconds)
            self._filled[name] = int(self._run([filling])["records"]) if records else 0
        return name

    def _order(self, topic: str, work: Work, call: str, **more: Any) -> Order:
        overrides = {
            name: value for name in ("partitions", "size", "producers") if (value := getattr(work, name))
        }
        setting = replace(self._setting, **overrides)
        return Order(self.name, self.server.address, asdict(setting), topic, work.purpose, call, **more)

    def _run(self, orders: Sequence[Order], settle_seconds: float = 0.0) -> Found:
        """Have a process for each order, let all begin at once, and add up what they find."""
        while len(self._clients) < len(orders):
            self._clients.append(_start(self.server.python_path))
        clients = self._clients[: len(orders)]
        limit = threading.Timer(PROCESS_SECONDS_MAX, lambda: [client.kill() for client in clients])
        limit.start()
        try:
            requests = [json.dumps(order._asdict()) for order in orders]
            # A keyed reader counts the records that it primes with, so the producers must prime first.
            together = 1 if orders[0].call == "follow_keyed" else len(orders)
            _exchange(clients[together:], requests[together:])
            _exchange(clients[:together], requests[:together])
            time.sleep(settle_seconds)
            pids = processes.with_descendants(self._started)
            before, began = processes.cpu_seconds(pids), time.monotonic()
            lines = _exchange(clients, [""] * len(clients))
            used = processes.cpu_seconds(pids) - before
        except (EOFError, BrokenPipeError):
            self._stop_clients()
            raise Failed(f"its client exited without a result in `{orders[0].call}`") from None
        finally:
            limit.cancel()
        found = [json.loads(line) for line in lines]
        total = found[0] | {name: sum(each[name] for each in found) for name in ("records", "cpu")}
        total["backfill"] = sum(each.get("backfill", 0.0) for each in found)
        if "ended" in total:
            total["rate"] = total["records"] / (max(each["ended"] for each in found) - began)
        return total | {"server_cpu": used, "memory": processes.memory_mib(pids)}

    def _stop_clients(self) -> None:
        while self._clients:
            with suppress(BrokenPipeError), self._clients.pop() as client:
                client.kill()


def _start(python_path: Sequence[str]) -> subprocess.Popen[str]:
    command = (sys.executable, "-m", "bench.compare.client")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(python_path)} if python_path else None
    return subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    )


def _exchange(clients: Sequence[subprocess.Popen[str]], lines: Sequence[str]) -> list[str]:
    """Send a line to each client, and return their responses. Raises EOFError if one has exited."""
    for client, line in zip(clients, lines, strict=True):
        print(line, file=client.stdin, flush=True)
    responses = [client.stdout.readline() for client in clients]
    if not all(responses):
        raise EOFError
    return responses


def measure(
    setting: Setting, names: Sequence[str], plan: Plan, skipped: dict[str, str]
) -> Iterator[Measured]:
    """Measure the systems of one setting in turns.

    `skipped` gets the reasons for systems that are left out.
    """
    with tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd()) as directory, ExitStack() as stack:
        contenders, running = [], {}
        for number, name in enumerate(names):
            try:
                system = load(name)
                if system.serve not in running:
                    running[system.serve] = _serve(system, Path(directory, str(number)), setting, stack)
                contenders.append(Contender(name, running[system.serve], setting, stack))
            except Skipped as reason:
                skipped[f"{name} ({setting})"] = str(reason)
        for name in setting.works:
            warm_ups: dict[Contender, list[float]] = {}
            take_turns = partial(
                _take_turns, setting, name, contenders, plan, warm_ups=warm_ups, skipped=skipped
            )
            found, other_cores = undisturbed(take_turns, plan.attempts)
            for each, its in found.items():
                yield _measured(setting, name, each, its, other_cores, warm_up=warm_ups.get(each, []))


def _result(work: Work, found: Found) -> float:
    if work.call == "small_batches":
        return 1e6 * found["server_cpu"] / found["records"]
    return found["p50" if work.is_latency else "rate"]


def _warm_up(contender: Contender, work: Work, plan: Plan, seconds_min: float) -> list[float]:
    """Repeat a work until its results stop improving or the time is up, and return them.

    It takes at least `seconds_min`, since noise can hide a slow improvement for several rounds.
    """
    if work.p99_ms_max:
        work = WORKS["steady-12"]  # the same load, without a search in each round
    work = work._replace(backfills=0)  # it would write tens of gigabytes
    results: list[float] = []
    deadline = time.monotonic() + plan.warm_seconds
    earliest_end = time.monotonic() + seconds_min
    while time.monotonic() < earliest_end or not is_warm([work.speed(each) for each in results]):
        if time.monotonic() >= deadline:
            print(f"NOT WARM: {contender.name} may still improve at {work.title}", flush=True)
            break
        results.append(_result(work, contender.round(work, plan.seconds)))
    return results


def _take_turns(
    setting: Setting,
    name: str,
    contenders: Sequence[Contender],
    plan: Plan,
    *,
    warm_ups: dict[Contender, list[float]],
    skipped: dict[str, str],
) -> dict[Contender, list[Found]]:
    work = WORKS[name]
    found = {each: [] for each in contenders if hasattr(each.system.client, work.call)}
    for _ in range(plan.rounds):
        for each, its in list(found.items()):
            try:
                if each.system.needs_warming and each not in warm_ups:
                    is_server_warm = any(other.server is each.server for other in warm_ups)
                    warm_ups[each] = _warm_up(
                        each, work, plan, 0 if is_server_warm else plan.warm_seconds / 2
                    )
                syncs = each.disk.syncs
                its.append(each.round(work, plan.seconds))
                if setting.sync_ms and work.is_latency and each.disk.syncs == syncs:
                    raise Failed("none of its syncs was slowed")
            except Failed as reason:  # what the others have measured is worth keeping
                skipped[f"{each.name} ({setting}, {name})"] = f"FAILED: {reason}"
                del found[each]
    return found


def _measured(
    setting: Setting,
    work: str,
    contender: Contender,
    rounds: list[Found],
    other_cores: float,
    *,
    warm_up: list[float],
) -> Measured:
    is_latency = WORKS[work].is_latency
    return Measured(
        setting=str(setting),
        work=work,
        system=contender.name,
        version=contender.server.version,
        rounds=[_result(WORKS[work], each) for each in rounds],
        p99_ms=median(each["p99"] for each in rounds) if is_latency else None,
        server_cpu_seconds=median(1e6 * each["server_cpu"] / each["records"] for each in rounds),
        client_cpu_seconds=median(1e6 * each["cpu"] / each["records"] for each in rounds),
        memory_mib=rounds[-1]["memory"],
        other_cores=other_cores,
        p99_rounds=[each["p99"] for each in rounds] if is_latency else [],
        warm_up=warm_up,
        backfill_mb_per_second=median(each["backfill"] for each in rounds),
    )

"""Starts the contenders' servers, and has their client processes do a work once."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict, replace
from http.client import HTTPConnection
from itertools import count, cycle
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.compare import processes
from bench.compare.client import WARM_SECONDS, Order
from bench.compare.rounds import Failed, Found
from bench.compare.settings import MEMBERS, WORKS, Cluster, Setting, Work
from bench.compare.slow_disk import Speed, slowed
from bench.compare.system import Server, Skipped, System
from bench.compare.systems import load, on_nodes

BYTES_MAX: Final = 100_000_000
"""A contender stops sending after so many, since all that it writes stays on the disk."""
FREE_BYTES_MIN: Final = 3_000_000_000
FILLED_RECORDS: Final = 1_000_000
"""What there is to read, unless a system does not take so many within `FILL_SECONDS`."""
FILLED_JOBS: Final = 100_000
FILLED_MODELS: Final = 40_000
FILL_SECONDS: Final = 2.0
SETTLE_SECONDS: Final = 0.5
"""For the members of a group to agree."""
PROCESS_SECONDS_MAX: Final = 60.0
DIRECT_SECONDS_MAX: Final = 2.0
FIRST_SECONDS: Final = 0.1
"""Of the first time that a contender does a work, which does not count."""


class Servers(NamedTuple):
    """The running servers of a system."""

    server: Server
    pids: set[int]
    disk: Speed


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

    def __init__(self, system: str, servers: Servers, setting: Setting, stack: ExitStack) -> None:
        self.name, self.system = on_nodes(system, setting.nodes), load(system)
        self._system_name, self._setting = system, setting
        self.server, self._started, self.disk = servers
        self._filled: dict[str, int] = {}
        self._numbers = count()
        self._clients: dict[tuple[int, bool], subprocess.Popen[str]] = {}
        """By position in a work, and whether it backfills, which permanently lowers its priority."""
        stack.callback(self._stop_clients)

    def can(self, work: Work) -> bool:
        """Whether its client has the call for a work."""
        return hasattr(self.system.client, work.call)

    def measure(self, work: Work, seconds: float) -> Found:
        """Do a work once. CPU time is in µs per record. Raises Failed."""
        if shutil.disk_usage(Path.cwd()).free < FREE_BYTES_MIN:
            raise SystemExit("The disk is nearly full. A resumed run starts with empty servers.")
        syncs = self.disk.syncs
        found = self._do(work, seconds)
        if self._setting.sync_ms and work.is_latency and self.disk.syncs == syncs:
            raise Failed("none of its syncs was slowed")
        names = ["p50", "p99"] if work.is_latency else ["rate"]
        figures = {name: found[name] for name in names + ["backfill"] * bool(work.backfills)}
        records = found["records"]
        if found["batches"]:
            figures["batches"] = found["batches"] / records
        used = {"servers": 1e6 * found["server_cpu"] / records, "clients": 1e6 * found["cpu"] / records}
        return figures | used | {"memory_mib": found["memory"]}

    def _do(self, work: Work, seconds: float) -> Found:
        size, producers = self._setting.size, self._setting.producers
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
            return self._run(orders)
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
            records = BYTES_MAX // (work.size or self._setting.size)
            return self._run([self._order(topic, work, work.call, records=records, seconds=seconds)])
        records = int((WARM_SECONDS + seconds) * work.rate / work.producers) * work.producers
        reader = self._order(topic, work, work.call, records=records, rate=work.rate)
        return self._run([reader, *[reader._replace(call="offer_keyed")] * work.producers])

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
        return Order(
            self._system_name, self.server.address, asdict(setting), topic, work.purpose, call, **more
        )

    def _run(self, orders: Sequence[Order], settle_seconds: float = 0.0) -> Found:
        """Have a process for each order, let all begin at once, and add up what they find."""
        places = [(position, order.call == "backfill") for position, order in enumerate(orders)]
        for place in set(places) - set(self._clients):
            self._clients[place] = _start(self.server.python_path)
        clients = [self._clients[place] for place in places]
        first = orders[0]
        uses_sdk = first.call != "small_batches"
        is_writing = uses_sdk and first.purpose in ("sent", "keyed") and first.seconds > 0
        limit = threading.Timer(PROCESS_SECONDS_MAX, lambda: [client.kill() for client in clients])
        limit.start()
        try:
            requests = [json.dumps(order._asdict()) for order in orders]
            # A keyed reader counts the records that it primes with, so the producers must prime first.
            together = 1 if orders[0].call == "follow_keyed" else len(orders)
            _exchange(clients[together:], requests[together:])
            _exchange(clients[:together], requests[:together])
            time.sleep(settle_seconds)
            batches = self._once_direct()["batches_in_total"] if is_writing else 0.0
            pids = processes.with_descendants(self._started)
            before, began = processes.cpu_seconds(pids), time.monotonic()
            lines = _exchange(clients, [""] * len(clients))
            used = processes.cpu_seconds(pids) - before
            batches = _metrics(self.server)["batches_in_total"] - batches if is_writing else 0.0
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
        return total | {"server_cpu": used, "memory": processes.memory_mib(pids), "batches": batches}

    def _once_direct(self) -> Counter[str]:
        """Return the brokers' metrics when all producers have their direct connections."""
        deadline = time.monotonic() + DIRECT_SECONDS_MAX
        while True:
            found = _metrics(self.server)
            if not self.server.is_direct or found["direct_streams"] >= found["produce_streams"]:
                return found
            if time.monotonic() >= deadline:
                self._stop_clients()
                raise Failed("its producer's connections did not become direct")
            time.sleep(0.05)

    def _stop_clients(self) -> None:
        while self._clients:
            with suppress(BrokenPipeError), self._clients.popitem()[1] as client:
                client.kill()


def _metrics(server: Server) -> Counter[str]:
    """Add up each metric over all brokers and labels."""
    found: Counter[str] = Counter()
    for address in server.metrics:
        with closing(HTTPConnection(address, timeout=PROCESS_SECONDS_MAX)) as connection:
            connection.request("GET", "/metrics")
            for line in connection.getresponse().read().decode().splitlines():
                if line.startswith("millpond_"):
                    series, _, value = line.removeprefix("millpond_").rpartition(" ")
                    found[series.partition("{")[0]] += float(value)
    return found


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


def start(
    clusters: Iterable[Cluster], setting: Setting, directory: Path, stack: ExitStack
) -> dict[Cluster, Contender]:
    """Start the servers, which end with the stack. Print why a system is left out."""
    contenders, running = {}, {}
    for number, (name, nodes) in enumerate(clusters):
        its = replace(setting, nodes=nodes)
        try:
            system = load(name)
            if (shared := (system.serve, nodes)) not in running:
                running[shared] = _serve(system, directory / str(number), its, stack)
            contenders[name, nodes] = Contender(name, running[shared], its, stack)
        except Skipped as reason:
            print(f"SKIPPED {on_nodes(name, nodes)}: {reason}", flush=True)
    return contenders


def warm_up(rows: Mapping[str, Sequence[Contender]], seconds: float, warm_seconds: float) -> None:
    """Have each contender do each work once, which creates and fills its topics. Then warm up the JVMs."""
    turns = [(each, work) for work, contenders in rows.items() for each in contenders]
    for each, work in turns:
        _try(each, work, min(seconds, FIRST_SECONDS))
    deadline = time.monotonic() + warm_seconds
    for each, work in cycle([(each, work) for each, work in turns if each.system.needs_warming]):
        if time.monotonic() >= deadline:
            return
        _try(each, work, seconds)


def _try(contender: Contender, work: str, seconds: float) -> None:
    print(f"{time.strftime('%X')} warm-up: {work}, {contender.name}", flush=True)
    with suppress(Failed):  # the rounds report it, if it fails again
        contender.measure(WORKS[work], seconds)

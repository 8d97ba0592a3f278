"""The SDK in a simulated process: the released client, over simulated connections, clocks and dice.

`installed` has `grpc.aio` give channels of the simulated network to whoever asks within a simulated process,
and the SDK's own randomness drawn from the seed. Nothing else of it is replaced.
"""

from __future__ import annotations

import logging
import random
import sys
import time
import uuid
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import Context
from datetime import datetime, tzinfo
from types import ModuleType, SimpleNamespace
from typing import Any
from weakref import WeakSet

import grpc.aio

import millpond
import millpond._api.processing
import millpond.group_consumer
import millpond.mirror
import millpond.table
import millpond.tasks._schedules
import millpond.tasks.context
import millpond.worker
from millpond._platform import system
from millpond._platform.background import Tasks
from millpond._runtime import own_loop, process
from millpond._transport.connection import this_process
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer import run as consumer_run
from millpond._transport.producer import pipeline
from millpond._transport.worker import message_source as taking
from millpond.admin import groups as group_admin
from millpond.backup import writing
from millpond.client import Client as SdkClient
from millpond.wire.errors import ClusterUnavailable
from tests.sim.cluster.calls import Channel, client_address_of
from tests.sim.cluster.clients import Client
from tests.sim.cluster.ports import EPOCH_MS
from tests.sim.cluster.world import World
from tests.sim.loop import OWNER, Owner

CALL_SECONDS = 10.0
"""For a call that names no time of its own."""


class SdkProcess(Client):
    """A process that has the SDK. `connected` runs in it, with a client, until it ends by itself."""

    neighbour: World | None = None
    """The cluster that it connects to in place of its world's. Set it before the process begins to run."""

    def run(self, connected: Callable[[SdkClient], Any]) -> None:
        """Begin to."""
        self.begin(self._connected(connected))

    async def _connected(self, connected: Callable[[SdkClient], Any]) -> None:
        await connected(await self.connect_to(self.neighbour or self.world))

    async def connect_to(self, cluster: World) -> SdkClient:
        """Return a client that knows some of its brokers, once one of them answers."""
        brokers = list(cluster.hosts)
        self.random.shuffle(brokers)
        some = brokers[: self.random.randint(1, len(brokers))]
        return await self._connect(",".join(client_address_of(each, cluster.domain) for each in some))

    async def _connect(self, bootstrap: str) -> SdkClient:
        while True:
            try:
                return await millpond.connect(bootstrap, client_id=self.name, timeout=CALL_SECONDS)
            except ClusterUnavailable:
                await self.back_off()

    def pause(self, seconds: float) -> None:
        """Let nothing happen in it for so long, as if the program blocked its event loop."""
        self.world.note(f"pause {self.name} for {seconds} s")
        self.owner.is_paused = True
        self.world.loop.call_later(seconds, self.resume, context=Context())  # it may have paused itself

    def resume(self) -> None:
        """Let it go on, if it was paused."""
        if self.owner.is_paused:
            self.world.loop.resume(self.owner)

    def crash(self) -> None:
        """End where it stands."""
        self.resume()
        self.world.note(f"crash {self.name}")
        self.owner.is_dead = True
        for cluster in (self.world, *self.world.neighbours):
            if self.owner in cluster.network.hosts_of:
                cluster.network.down(self.host_id)
        for task in self.owner.tasks():
            task.cancel()


class _Time:
    """`time` and `datetime`, as the SDK uses them."""

    def __init__(self, world: World) -> None:
        self._world = world

    def time_ns(self) -> int:
        return (EPOCH_MS + 1000 * self._world.skipped_s + int(self._world.loop.time() * 1000)) * 1_000_000

    def time(self) -> float:
        return EPOCH_MS / 1000 + self._world.skipped_s + self._world.loop.time()

    def monotonic(self) -> float:
        return self._world.loop.time()

    def now(self, zone: tzinfo) -> datetime:
        return datetime.fromtimestamp(self.time(), zone)


class _Logs(logging.Handler):
    """What the SDK logs is part of the trace; that a task of its own failed is a fault."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.INFO)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        owner = OWNER.get()
        if owner is None or owner.is_dead:
            return
        self._world.note(f"{owner} {record.getMessage()}")
        if record.levelno >= logging.ERROR and not self._world.may_be_logged(record.getMessage()):
            error = record.exc_info[1] if record.exc_info else None
            self._world.client_failed(
                owner, error if isinstance(error, Exception) else Exception(record.getMessage())
            )


class _Ids:
    """`uuid`, as the SDK uses it."""

    UUID = uuid.UUID

    def uuid4(self) -> uuid.UUID:
        return uuid.UUID(int=random.getrandbits(128))


class _AlwaysEmpty(WeakSet[Any]):
    def add(self, _item: Any) -> None:
        pass


def _using(library: ModuleType) -> list[ModuleType]:
    """The modules of the SDK that import it, but for those that ask what the real process is like.

    Only loaded modules are found, so this file imports those that the SDK loads on first use.
    """
    return [
        module
        for name, module in sys.modules.items()
        if name.startswith("millpond.")
        and vars(module).get(library.__name__) is library
        and module not in (system, own_loop, process)
    ]


def _start_once(tasks: Tasks, work: Callable[[], Any], name: str) -> None:
    tasks.start(work(), name)


async def _stays_open(_connection: Connection) -> AsyncGenerator[None, None]:
    yield


@contextmanager
def installed(world: World) -> Iterator[None]:
    """While it lasts, the SDK lives in that world."""
    hosts: dict[Owner, int] = world.network.hosts_of

    def channel(address: str, **_options: Any) -> Channel:
        owner = OWNER.get()
        assert owner is not None, "a channel is opened by some process"
        network = next((each for each in world.neighbours if each.domain in address), world).network
        if owner not in network.hosts_of:
            network.add(hosts[owner])
            network.up(hosts[owner], owner)
        return Channel(network, owner, hosts[owner], address)

    real_channel, state = grpc.aio.insecure_channel, random.getstate()
    logger, logs = logging.getLogger("millpond"), _Logs(world)
    level, propagate = logger.level, logger.propagate
    replaced: list[tuple[Any, str, Any]] = [
        # The modules that these import are not theirs to export.
        *((module, "time", _Time(world)) for module in _using(time)),
        *((module, "uuid", _Ids()) for module in _using(uuid)),
        (system, "boottime", world.loop.time),
        (this_process, "host_and_pid", lambda: ("simulated", 1)),
        (writing, "datetime", _Time(world)),
        (writing, "new_name", lambda prefix: f"{prefix}-{random.getrandbits(24):06x}"),
        (pipeline, "new_producer_id", lambda: random.getrandbits(pipeline.PRODUCER_ID_BITS)),
        (group_admin, "secrets", SimpleNamespace(randbits=random.getrandbits)),
        (Tasks, "keep", _start_once),  # a process that ends cancels its tasks for good
        # What a process that died had open is not to be delivered at our end.
        (process, "connections", _AlwaysEmpty()),
        (Connection, "_close_when_loop_ends", _stays_open),  # nor whenever the garbage collector finds it
        # Workers watch their event loops from a thread, and take signals: simulated processes have neither.
        (taking, "watch", lambda _what: None),
        (millpond.worker, "on_sigterm", lambda *_told: nullcontext()),
        (consumer_run, "on_sigterm", lambda *_told: nullcontext()),
        (Connection, "_on_unreached", lambda *_told: None),  # unless `tunnels.tunnelling` lasts
        (Connection, "_entry", lambda _self: None),
    ]
    before = [(owner, name, getattr(owner, name)) for owner, name, _ in replaced]
    grpc.aio.insecure_channel = channel  # type: ignore[assignment]  # for as long as the simulation runs
    for owner, name, value in replaced:
        setattr(owner, name, value)
    random.seed(f"sdk {world.seed}")
    logger.addHandler(logs)
    logger.setLevel(logging.INFO)
    logger.propagate = False
    try:
        yield
    finally:
        logger.removeHandler(logs)
        logger.setLevel(level)
        logger.propagate = propagate
        random.setstate(state)
        for owner, name, value in before:
            setattr(owner, name, value)
        grpc.aio.insecure_channel = real_channel

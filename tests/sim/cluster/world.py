"""Everything of one run: time, machines, the network and the voters, all drawn from one seed."""

from __future__ import annotations

import gc
import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from random import Random
from typing import Any, Final
from zlib import crc32

from millpond.wire.feature_levels import FEATURE_LEVEL, PREVIOUS_LEVEL
from millpond_broker.config import Config
from millpond_broker.core.metadata.apply import BrokerState, MetadataImage
from millpond_broker.core.metadata.commands import Voter
from millpond_broker.core.replication.leader import Acks
from tests.sim.cluster.calls import DOMAIN, Seen
from tests.sim.cluster.metadata import Voters
from tests.sim.cluster.network import Network
from tests.sim.cluster.peers import SimPeerStreams, address_of, through_codecs
from tests.sim.cluster.process import BrokerHost, config_of
from tests.sim.disk import SimulatedCrash
from tests.sim.loop import OWNER, Owner, SimLoop, simulated

TRACE_EVENTS: Final = 400
"""The latest ones, told when a run fails."""

NEIGHBOUR_SEEDS: Final = 1_000_000_007
"""Is added to a seed for the second cluster, so that its ids differ."""
CODECS_EVERY: Final = 3
"""In one world of so many messages between brokers pass through their codecs, which takes time."""


class Anomaly(Exception):
    """Something that must not be. `name` is what it is known by."""

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(f"{name}: {detail}")
        self.name = name
        self.detail = detail


class World:
    """The time, machines, network and voters of one run. Made inside `running`."""

    domain = DOMAIN
    """Of the addresses at which clients reach its brokers."""

    def __init__(
        self,
        loop: SimLoop,
        seed: int,
        brokers: int = 3,
        *,
        feature_level: int = PREVIOUS_LEVEL,
        lag_seconds: float = 0.01,
        voters: int | None = None,
    ) -> None:
        """`voters`: so many of the brokers, the first ones, vote on the metadata; all if not given."""
        self.seed = seed
        self.loop = loop
        self.random = Random(f"world {seed}")
        self.neighbours: list[Neighbour] = []
        self.skipped_s = 0
        self.counts: dict[str, int] = {}
        self.trace: deque[tuple[float, str, Any]] = deque(maxlen=TRACE_EVENTS)
        self.fingerprint = 0
        """Of everything that happened so far: equal for equal runs."""
        self.on_gone: list[Callable[[BrokerHost], None]] = []
        """Told of each process of a broker that ended."""
        self.on_answered: Callable[[BrokerHost, tuple[bytes, int], Acks], None] = lambda *_told: None
        """Told of each batch that a broker acknowledges, as it does."""
        self.judges_answers = False
        """Whether anybody hears of those of the SDK's producers, which have to be taken apart for it."""
        self.watch_members: Callable[[], Seen] | None = None
        """Gives what hears of the messages of one stream of a consumer group's member, at its broker."""
        self.watch_workers: Callable[[BrokerHost], Seen] | None = None
        """Likewise of a worker's stream."""
        self.on_round: list[Callable[[], None]] = []
        """Called after each round of callbacks; may raise Anomaly."""
        self.level_holder: Owner | None = None
        """The broker process that holds the feature level down, or did until it died."""
        self.on_warning: list[Callable[[str, Mapping[str, Any]], None]] = []
        """Told of the event and the fields of each warning or error that a broker logs."""
        self.may_be_logged: Callable[[str], bool] = lambda _message: False
        """Whether the SDK has a reason to log this as an error."""
        self.scrub_pause_ms: int | None = None
        """Between two rounds of the scrubbers of brokers that start from now on; None for the usual."""
        self.config_of: Callable[[int, int | None], Config] = config_of
        """The settings of a broker, by its id and that pause."""
        self.rotted: dict[tuple[bytes, int], list[range]] = {}
        """The offsets of the batches that rot has struck, by topic id and partition."""
        self.is_repaired: Callable[[], bool] = lambda: True
        """Whether all damage is gone that the brokers have to find by themselves."""
        self.lossy_replicas: set[tuple[int, tuple[bytes, int]]] = set()
        """The replicas, as (broker, partition), whose disks have forgotten confirmed writes."""
        self.network = Network(loop, Random(f"network {seed}"), self.note)
        if seed % CODECS_EVERY == 0:
            self.network.passed = through_codecs
        self.doors: dict[int, SimPeerStreams] = {}
        self.hosts = {broker_id: BrokerHost(self, broker_id) for broker_id in range(1, brokers + 1)}
        self._machines = tuple(self.hosts.values())
        for broker_id in self.hosts:
            self.network.add(broker_id)
        initial_voters = tuple(
            Voter(broker_id, host.directory_id, address_of(broker_id))
            for broker_id, host in self.hosts.items()
            if voters is None or broker_id <= voters
        )
        self.voters = Voters(
            loop,
            Random(f"voters {seed}"),
            self.network,
            initial_voters,
            self.note,
            feature_level=feature_level,
            lag_seconds=lag_seconds,
        )
        self.failure: Anomaly | None = None
        loop.on_failure = self._failed
        loop.is_injected_crash = self._is_injected_crash

    def note(self, what: str, about: Any = None) -> None:
        """Something happened: it is part of the trace, and of what two equal runs have in common."""
        at, steps = self.loop.time(), self.loop.steps
        self.trace.append((at, what, about))
        told = f"{at:.6f} {steps} {what} {type(about).__name__}"
        self.fingerprint = crc32(told.encode(), self.fingerprint)

    def told(self) -> list[str]:
        """The latest of what happened."""
        return [
            f"{at:.6f} {what}" + ("" if about is None else f" {about!r}"[:600])
            for at, what, about in self.trace
        ]

    def count(self, what: str) -> None:
        """One more of these."""
        self.counts[what] = self.counts.get(what, 0) + 1

    def skip(self, seconds: int, *, is_awake: bool) -> None:
        """Move the clocks of all machines at once, as if nothing had happened for so long, or they slept."""
        self.skipped_s += seconds
        for host in self.hosts.values():
            if is_awake:
                host.clock.awake_s += seconds
            else:
                host.clock.asleep_s += seconds

    def run(self, seconds: float, done: Callable[[], bool] = lambda: False) -> bool:
        """Let so much time pass, or less if it is `done`; whether it was. Raises Anomaly."""
        return self.loop.run(self.loop.time() + seconds, done)

    @property
    def image(self) -> MetadataImage:
        """The metadata as of now, wherever they are known."""
        return self.voters.snapshots[self.voters.last_index]

    def is_ready(self) -> bool:
        """All brokers take clients."""
        return all(host.is_ready for host in self._machines)

    def is_whole(self) -> bool:
        """Every broker is unfenced, and every replica in sync and repaired."""
        if not self.is_ready():
            return False
        if any(broker.state is not BrokerState.RUNNING for broker in self.image.brokers.values()):
            return False
        return (
            all(
                state.leader is not None
                and len(state.isr) == len(state.replicas)
                and not (state.adding or state.removing)
                for topic in self.image.topics.values()
                for state in topic.partitions
            )
            and self.is_repaired()
        )

    def look(self) -> None:
        """After each round."""
        if self.failure is not None:
            raise self.failure
        for host in self._machines:
            if host.disk._crashed:
                host.look()
        for look in self.on_round:
            look()

    def is_crashing(self, owner: Owner | None) -> bool:
        """Whether this process has died inside a call on its disk, and is ended after this round."""
        hosts = [host for cluster in (self, *self.neighbours) for host in cluster._machines]
        return any(host.owner is owner and host.disk._crashed for host in hosts)

    def _is_injected_crash(self, owner: Owner | None, error: object) -> bool:
        return isinstance(error, SimulatedCrash) and self.is_crashing(owner)

    def broker_gone(self, host: BrokerHost) -> None:
        """A process of a broker ended, however."""
        for tell in self.on_gone:
            tell(host)

    def broker_failed(self, host: BrokerHost, error: Exception) -> None:
        """One ended by itself, which is right for some reasons only."""
        self._failed(host.owner, f"broker {host.broker_id} ended by itself: {_flat(error)}")

    def client_failed(self, owner: Owner | None, error: Exception) -> None:
        """A client ended by itself, for what it found or for a fault of its own."""
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        if isinstance(error, Anomaly):
            self.failure = self.failure or error
        else:
            self._failed(owner, f"ended by itself: {_flat(error)}")

    def check_held(self, holder: Owner) -> None:
        """The feature level does not rise while a broker holds it (rule 74)."""
        if not holder.is_dead and self.image.feature_level >= FEATURE_LEVEL:
            raise Anomaly("hold-ignored", f"the feature level rose although {holder} holds it")

    def synced_on_loop(self, told: str) -> None:
        """A broker has let its event loop wait for a sync."""
        self.failure = self.failure or Anomaly("sync-on-loop", told)

    def _failed(self, owner: Owner | None, told: str) -> None:
        self.note(f"failed {owner}: {told}")
        if self.failure is None:
            self.failure = Anomaly("exception", f"{owner}: {told}")


class Neighbour(World):
    """A second cluster in the run of `first`, with machines, voters and a network of its own. It shares the
    time, the trace and the counts. Clients that call it get a host in both networks.
    """

    domain = "west.sim"

    def __init__(self, first: World, brokers: int) -> None:
        self._first = first
        on_failure = first.loop.on_failure
        super().__init__(first.loop, first.seed + NEIGHBOUR_SEEDS, brokers)
        first.loop.on_failure = on_failure
        first.loop.is_injected_crash = first._is_injected_crash
        first.neighbours.append(self)
        first.on_round.append(self.look)

    def note(self, what: str, about: Any = None) -> None:
        self._first.note(f"west {what}", about)

    def count(self, what: str) -> None:
        self._first.count(f"west {what}")


def _flat(error: BaseException) -> str:
    """An exception with those inside it, and where they came from."""
    if isinstance(error, BaseExceptionGroup):
        return f"{type(error).__name__}({', '.join(map(_flat, error.exceptions))})"
    at, where = error.__traceback__, ""
    while at is not None:
        where, at = f"{at.tb_frame.f_code.co_filename}:{at.tb_lineno}", at.tb_next
    return f"{error!r} at {where}"


class _Logs(logging.Handler):
    """What brokers log is part of the trace."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.INFO)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        owner = OWNER.get()
        if owner is None or not owner.is_dead:
            fields = getattr(record, "millpond_fields", {})
            self._world.note(f"{owner} {record.getMessage()} {fields}")
            for hear in self._world.on_warning if record.levelno >= logging.WARNING else ():
                hear(record.getMessage(), fields)
            error = fields.get("trace")  # brokers log so what they did not expect, and go on
            if error is not None and not self._world.is_crashing(owner):
                self._world.client_failed(
                    owner, Anomaly("exception", f"{owner} {record.getMessage()}: {_flat(error)}")
                )


@contextmanager
def running(make: Callable[[SimLoop], World]) -> Iterator[World]:
    """A world to run things in. Behind it nothing is left: no task, and none that would not end."""
    logger = logging.getLogger("millpond_broker")
    level, propagate = logger.level, logger.propagate
    gc.collect()
    gc.disable()  # when it runs depends on the process, not on the seed
    try:
        with simulated(SimLoop()) as loop:
            world = make(loop)
            loop.on_round = world.look
            logs = _Logs(world)
            logger.addHandler(logs)
            logger.setLevel(logging.INFO)
            logger.propagate = False
            try:
                yield world
            finally:
                _end(world)
                logger.removeHandler(logs)
    finally:
        logger.setLevel(level)
        logger.propagate = propagate
        gc.enable()


def _end(world: World) -> None:
    for cluster in (world, *world.neighbours):
        for host in cluster.hosts.values():
            if host.owner is not None:
                host.kill()
        for owner in cluster.network.hosts_of:
            if owner.is_paused:
                world.loop.resume(owner)
    world.loop.on_round = lambda: None
    left = world.loop.end()
    assert not left, f"these tasks do not end: {left}"

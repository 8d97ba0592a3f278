"""What the programs of one run share, and what they all do alike."""

from __future__ import annotations

import asyncio
import enum
import itertools
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from math import inf
from random import Random
from typing import Any, Final, TypeVar

from millpond._core.worker.ready import lease_of
from millpond.client import Client
from millpond.consumer import Consumer
from millpond.wire.errors import MillpondError
from millpond.wire.feature_levels import ONCE_UPGRADED
from millpond.wire.needs import NEEDS
from millpond.wire.records.record import Record, TopicPartition
from millpond.worker import Message
from tests.sim.cluster.client_pool import ClientPool
from tests.sim.cluster.invariants import Invariants
from tests.sim.cluster.sdk import SdkProcess
from tests.sim.cluster.world import Anomaly, World
from tests.sim.mixed.model import Entry, Model, Subscription, Told, Topic
from tests.sim.mixed.watch import Watch

T = TypeVar("T")

FIRST_HOST: Final = 100
SESSION_SECONDS: Final = 2.0
POLL_SECONDS: Final = 0.5


class Phase(enum.IntEnum):
    """How far a run is."""

    BUSY = 0
    FINISHING = 1
    """Faults are over, and nothing new is written. Subscriptions do what is left."""
    OVER = 2


class RunContext:
    """The state and helpers that the programs of one run share.

    `knobs`: what a scenario wants in place of that which programs would draw.
    """

    def __init__(self, world: World, features: frozenset[str], knobs: dict[str, Any]) -> None:
        self.world = world
        self.features = features
        self.knobs = knobs
        self.random = Random(f"stage {world.seed}")
        self.model = Model(world.loop.time)
        self.invariants = Invariants(world)
        self.watch = Watch(world, self.model, self.invariants)
        self.phase = Phase.BUSY
        self.topics: dict[str, dict[str, Any]] = {}
        """By name, the arguments with which each is made."""
        self.own_topics: dict[str, dict[str, Any]] = {}
        """Likewise, those that only the programs of one feature use."""
        self.compacted: list[str] = []
        """The topics that are made compacted, or are to be altered to that."""
        self.away: set[str] = set()
        """Topics that are being replaced. Nobody else does that meanwhile."""
        self.restoring: set[str] = set()
        """Those of them which subscriptions leave, as the manual asks."""
        self.subscriptions_are_away = False
        """Whether the subscriptions of `topics` do nothing until the faults end."""
        self.producers_by_id: Counter[str] = Counter()
        """How many producers have asked for each transactional id."""
        self.faults: tuple[str, ...] = ()
        """The kinds that may strike."""
        self.awaited: list[Callable[[], Iterable[Anomaly]]] = []
        """Each tells what has still to happen for one feature, as `judge.outstanding` does."""
        self.awaited_in_standby: list[Callable[[], Iterable[Anomaly]]] = []
        """Likewise, in a standby after its promotion."""
        self.source_vanishes = False
        """As in the run's `Plan`."""
        self.is_standby_settled = False
        """Whether the standby was promoted, or given up."""
        self.patches = ExitStack()
        """What features replace in the product, until the run ends."""
        self.programs: list[Program] = []
        self.pools: list[ProgramPool] = []
        self.next_host = itertools.count(FIRST_HOST).__next__

    @property
    def is_faultless(self) -> bool:
        """Whether no fault strikes, and no feature ends a broker."""
        return not self.faults and self.features.isdisjoint(("balancing", "journal loss"))

    def knob(self, random: Random, name: str, *choices: T) -> T:
        """One of these, unless the scenario says which."""
        drawn = random.choice(choices)
        return self.knobs.get(name, drawn)  # type: ignore[no-any-return]  # the scenario knows what it is

    def placing(self, group: str, *options: str) -> dict[str, Any]:
        """One of these options of workers, by key, or none. All workers of a group get the same."""
        option = self.knob(Random(f"placing {group} {self.world.seed}"), "placing", None, *options)
        return {} if option is None else {option: "key"}

    def subscription(
        self, name: str, *, is_queue: bool, is_transactional: bool, **traits: bool
    ) -> Subscription:
        """Another one, on some of the topics that it can have."""
        names = [each for each in self.topics if not (is_queue and each in self.compacted)]
        topics = tuple(self.random.sample(names, self.random.randint(1, len(names))))
        self.model.subscriptions.append(Subscription(name, topics, is_queue, is_transactional, **traits))
        return self.model.subscriptions[-1]


class Program(SdkProcess):
    """A process that does `once` again and again, whatever errors it gets, until its phase is over."""

    last_phase = Phase.BUSY

    def __init__(self, context: RunContext, name: str) -> None:
        super().__init__(context.world, context.next_host(), name)
        self.context = context
        self.model = context.model
        self.has_ended = False
        self.need = Random(f"need {name} {context.world.seed}").choice(NEEDS)
        """What it states for its writes. On a full disk, that decides how much of the reserve it may use."""
        context.programs.append(self)
        self.run(self._live)

    async def once(self, client: Client) -> None:
        """What it is there for."""
        raise NotImplementedError

    @property
    def goes_on(self) -> bool:
        return not self.stopping and self.context.phase <= self.last_phase

    async def _live(self, client: Client) -> None:
        while self.goes_on:
            try:
                await self.once(client)
            except* MillpondError as errors:
                self.heard(errors.exceptions[0])
                await self.back_off()
        try:
            await client.close()
        except MillpondError as error:
            self.heard(error)
        self.has_ended = True

    def heard(self, error: Exception) -> None:
        """It has got an error that faults or other programs may cause."""
        self.world.note(f"{self.name} was told {error!r}")
        self.world.count(f"told {type(error).__name__}")
        if self.context.is_faultless and _needs_higher_level(error) and not self.is_held_back(error):
            raise Anomaly(
                "false-rejection", f"no broker holds the feature level, but {self.name} got {error!r}"
            )

    def is_held_back(self, error: Exception) -> bool:
        """Whether the error rejects a new feature in a run where a broker holds the feature level (rule 74).

        Any call may get such an error. After a fault, so may a call to a broker with outdated metadata.
        """
        clusters = filter(None, (self.world, self.neighbour))
        return _needs_higher_level(error) and any(each.level_holder is not None for each in clusters)

    def knob(self, name: str, *choices: T) -> T:
        """As `RunContext.knob`."""
        return self.context.knob(self.random, name, *choices)

    def chance(self, name: str, usual: float) -> bool:
        """Whether it does that this time. A scenario may say how likely it is."""
        return self.random.random() < self.context.knobs.get(name, usual)

    async def rest(self, seconds: float) -> None:
        """Wait for about so long, or until its phase is over."""
        until = self.model.now() + self.random.uniform(0.5, 1.5) * seconds
        while self.goes_on and (left := until - self.model.now()) > 1e-6:
            await asyncio.sleep(min(left, POLL_SECONDS))

    def may_work(self, subscription: Subscription | None) -> bool:
        """Whether it goes on as a member of that subscription."""
        if subscription is None:
            return self.goes_on
        context = self.context
        is_away = (
            context.subscriptions_are_away
            and context.phase is Phase.BUSY
            and subscription.topics[0] in context.topics
        )
        return self.goes_on and not is_away and context.restoring.isdisjoint(subscription.topics)

    def known(self, client: Client, name: str) -> Topic | None:
        """The topic that its client knows by this name."""
        view = client.connection.view.topics.get(name)
        return None if view is None else self.model.topics.get(view.topic_id)

    def given(self, record: Record[Any, Any], by: Consumer[Any, Any] | None = None) -> Entry:
        """It was given this record of a consumer, or this message. Raises Anomaly.

        Call it as soon as the consumer returns the record: later its cursor may belong to a recreated topic.
        """
        if isinstance(record, Message):
            return self.model.entry(self.name, lease_of(record).partition.topic_id, record)
        assert by is not None, "a record comes from a consumer"
        cursor = by._fetcher.cursors.get(TopicPartition(record.topic, record.partition))
        return self.model.entry(self.name, None if cursor is None else cursor.topic_id, record)


def _needs_higher_level(error: Exception) -> bool:
    return ONCE_UPGRADED in str(error)  # these errors have no code of their own


class ProgramPool(ClientPool[Program]):
    """Programs of one kind, which come, go, die, stand still and are cut off. `make` gets a name."""

    def __init__(self, context: RunContext, kind: str, make: Callable[[str], Program]) -> None:
        super().__init__(context.world, Random(f"{kind} {context.world.seed}"), context.next_host, kind)
        self._make_one = make
        context.pools.append(self)

    def _make(self, number: int) -> Program:
        return self._make_one(f"{self._kind}{number}")

    def _has_died(self, member: Program) -> None:
        member.has_ended = True
        for act in member.model.acts:
            if act.told_at == inf and act.name.startswith(f"{member.name}/"):
                member.model.tell(act, Told.UNKNOWN)

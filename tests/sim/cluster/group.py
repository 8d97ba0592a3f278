"""A consumer group that reads beside everything else in a run: its members come, go, die and stand still."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from types import ModuleType
from typing import TYPE_CHECKING, Final
from unittest.mock import patch

from millpond._transport.producer import scheduling
from millpond.backup import _scheduled as backup_of_scheduled
from millpond.wire import schedules
from millpond.wire.partitioner import partition_for
from millpond_broker.core import coordination
from millpond_broker.core.cluster.internal_topics import (
    GROUPS,
    QUEUES,
    SCHEDULED,
    TRANSACTIONS,
    InternalTopic,
)
from millpond_broker.peers.port import Purpose
from tests.sim.cluster.client_pool import ClientPool
from tests.sim.cluster.clients import Key
from tests.sim.cluster.group_judge import GROUP, GroupJudge
from tests.sim.cluster.group_member import Knobs, MemberProcess
from tests.sim.cluster.process import BrokerHost
from tests.sim.cluster.topics import PASSING, STEADY
from tests.sim.cluster.world import World

if TYPE_CHECKING:
    from tests.sim.cluster.run import Run

CALM_SECONDS: Final = 2.0
"""From one change to the next where nothing else happens."""
COORDINATORS_KILLED: Final = 5
PAUSES: Final = 4
COORDINATORS: Final = 2
"""Partitions of each internal topic: sixteen would take most of a run's time."""


class ConsumerGroup(ClientPool[MemberProcess]):
    """A consumer group whose members join, leave, die and pause.

    `next_id`: for the host of another client.
    """

    def __init__(self, world: World, judge: GroupJudge, next_id: Callable[[], int]) -> None:
        super().__init__(world, Random(f"group {world.seed}"), next_id, "member")
        self.judge = judge
        self.are_alike = False
        """All members read as `Knobs` has it, but for the method that they call."""
        self.common = Knobs(
            pattern=self._random.choice((STEADY, f"{STEADY}|{PASSING}")),
            assignor=self._random.choice(("balanced", "balanced", "range", "round-robin")),
        )
        world.watch_members = judge.watch

    def _make(self, number: int) -> MemberProcess:
        member = MemberProcess(self._world, self._next_id(), f"m{number}", self.judge, self._some_knobs())
        member.read()
        return member

    def _has_died(self, member: MemberProcess) -> None:
        self.judge.died(member.name)

    def _some_knobs(self) -> Knobs:
        random = self._random
        if self.are_alike:
            return self.common._replace(reads=random.choice(("records", "polls", "batches")))
        return self.common._replace(
            reads=random.choice(("records", "polls", "batches")),
            commit=random.choice(("auto", "auto", "manual")),
            commit_interval=random.choice((0.1, 1.0)),
            session_seconds=random.choice((1.0, 3.0, 10.0)),
            buffer_bytes=random.choice((500, 1 << 20)),
            work_seconds=random.choice((0.0, 0.0, 0.02)),
            has_long_work=random.random() < 0.2,
        )

    def coordinator(self) -> BrokerHost | None:
        """The broker that coordinates the group."""
        image = self._world.voters.snapshots[self._world.voters.last_index]
        topic = image.topics.get(GROUPS.topic_id)
        if topic is None:
            return None
        leader = topic.partitions[partition_for(GROUP.encode(), len(topic.partitions))].leader
        return None if leader is None else self._world.hosts[leader]

    def has_read_all(self, committed_end: Callable[[Key], int]) -> bool:
        """Whether the group has committed everything of its topics."""
        image = self._world.voters.snapshots[self._world.voters.last_index]
        return all(
            self.judge.committed(key) >= committed_end(key)
            for topic in image.topics.values()
            if topic.name in self.common.pattern.split("|")
            for key in ((topic.topic_id, number) for number in range(len(topic.partitions)))
        )


def calm(run: Run) -> None:
    """A scenario in which members join and leave, one after the other, and nothing else happens."""
    _live_calmly(run, ("join", "leave", "join", "join", "leave"))


def deaths(run: Run) -> None:
    """A scenario in which members also die."""
    _live_calmly(run, ("join", "die", "leave", "join", "die"))


def coordinators_die(run: Run) -> None:
    """A scenario in which one coordinator after the other dies, while answers wait until its followers have
    what they rest on. Each time one member cannot reach a broker that may be the next coordinator.
    """
    assert run.group is not None, "it is asked for"
    run.group.are_alike = True
    run.workload.begin()
    run.group.begin(3, changes=("pause", "cut"))
    network, random = run.world.network, run.random
    for _ in range(COORDINATORS_KILLED):
        run.world.run(random.uniform(1.0, 3.0))
        host = run.group.coordinator()
        if host is None:
            continue
        followers = [other for other in run.world.hosts if other != host.broker_id]
        for follower in followers:
            network.stall(host.broker_id, follower, Purpose.REPLICATION.value)
        run.world.run(random.uniform(0.3, 1.0))
        run.group.cut_off(random.choice(run.group.members), [random.choice(followers)], 2.0)
        host.kill()
        run.world.run(0.1)  # what it had sent is lost, or some of it
        for follower in followers:
            network.stall(host.broker_id, follower, "")
    run.world.run(2.0)


def members_stand_still(run: Run) -> None:
    """A scenario in which one member after the other stands still for longer than its session, with records
    that lie ready and others to commit. Its stream lasts.
    """
    assert run.group is not None, "it is asked for"
    run.group.are_alike = True
    run.group.common = run.group.common._replace(session_seconds=1.0, commit_interval=0.3, work_seconds=0.05)
    run.workload.begin()
    run.group.begin(3, changes=())
    for _ in range(PAUSES):
        run.world.run(1.5)
        run.random.choice(run.group.members).pause(run.random.uniform(1.5, 3.0))
        run.world.run(3.0)


def _live_calmly(run: Run, changes: tuple[str, ...]) -> None:
    assert run.group is not None, "it is asked for"
    run.group.are_alike = run.group.judge.is_quiet = True
    run.workload.begin()
    run.group.begin(2, changes=())
    for what in changes:
        run.world.run(CALM_SECONDS)
        run.group.change((what,))
    run.world.run(CALM_SECONDS)


@contextmanager
def small_coordinators(seed: int) -> Iterator[None]:
    """While it lasts, internal topics have few partitions, and coordinators write snapshots more or
    less often.
    """
    size = Random(f"snapshots {seed}").choice((2 << 10, 16 << 10, coordination.SNAPSHOT_AFTER_BYTES))
    with ExitStack() as stack:
        stack.enter_context(patch.object(coordination, "SNAPSHOT_AFTER_BYTES", size))
        for topic in (GROUPS, QUEUES, TRANSACTIONS, SCHEDULED):
            for module, name in _naming(topic):
                stack.enter_context(patch.object(module, name, topic._replace(partitions=COORDINATORS)))
        for module in (schedules, scheduling, backup_of_scheduled):
            stack.enter_context(patch.object(module, "PARTITIONS", COORDINATORS))
        yield


def _naming(topic: InternalTopic) -> list[tuple[ModuleType, str]]:
    """The modules of the broker that have this constant, each with its name there."""
    modules = [module for name, module in sys.modules.items() if name.startswith("millpond_broker.")]
    return [(module, name) for module in modules for name, value in vars(module).items() if value is topic]

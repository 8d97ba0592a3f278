"""One transaction of the SDK on whole simulated brokers, with a fault at a chosen moment: while it is open,
or while it is ending, which is when its commit is stored and no partition has a marker (rules 20 to 22).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, Final

import pytest

from millpond.client import Client
from millpond.errors import MillpondError, Outcome
from millpond.wire.partitioner import partition_for
from millpond_broker.core.cluster.internal_topics import TRANSACTIONS
from millpond_broker.transactions.markers import Marker, Markers
from tests.sim.cluster.process import BrokerHost
from tests.sim.cluster.run import Plan, Run, run
from tests.sim.cluster.sdk import SdkProcess

TOPIC: Final = "ledger"
ID: Final = "billing"
VALUES: Final = [b"0", b"1", b"2"]
"""One for each partition."""
TIMEOUT_SECONDS: Final = 20.0
WAIT_SECONDS: Final = 60.0
"""Of virtual time."""
JUMPS: Final = pytest.mark.parametrize("jump_ms", [2 * 86_400_000, -2 * 86_400_000], ids=["forward", "back"])
MOMENTS: Final = pytest.mark.parametrize("is_ending", [False, True], ids=["open", "ending"])


class Scene:
    """A producer that has written `VALUES` in a transaction, and commits when it is told to."""

    def __init__(self, simulated: Run, patch: pytest.MonkeyPatch) -> None:
        self.run, self.world = simulated, simulated.world
        self.outcome: str | MillpondError | None = None
        self._patch = patch
        self._has_written = self._may_commit = False
        self.producer = self._process(self._write)
        self.until(lambda: self._has_written)

    def _process(self, work: Callable[[Client], Any]) -> SdkProcess:
        number = self.run.workload.next_id()
        process = SdkProcess(self.world, number, f"scene{number}")
        process.run(work)
        return process

    async def _write(self, client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=len(VALUES))
        async with client, client.producer(transactional_id=ID, transaction_timeout=TIMEOUT_SECONDS) as made:
            try:
                async with made.transaction():
                    for partition, value in enumerate(VALUES):
                        await made.send(TOPIC, value, partition=partition)
                    self._has_written = True
                    while not self._may_commit:
                        await asyncio.sleep(0.05)
                self.outcome = "committed"
            except MillpondError as error:
                self.outcome = error

    def until(self, holds: Callable[[], bool], seconds: float = WAIT_SECONDS) -> None:
        assert self.world.run(seconds, holds), "it does not come about"

    def begin_to_end(self) -> None:
        """Go on until the commit is stored. No marker is written before `finish`."""
        held: list[Marker] = []

        async def fail(_self: Markers, markers: Iterable[Marker], _version: int) -> list[Marker]:
            left = list(markers)
            held.extend(left)
            return left

        self._patch.setattr(Markers, "try_write_locally", lambda *_: False)
        self._patch.setattr(Markers, "write", fail)
        self._may_commit = True
        self.until(lambda: any(marker.is_committed for marker in held))
        assert self.open_partitions() == len(VALUES)

    def finish(self) -> None:
        """Let the producer commit and markers be written, until nothing is open."""
        self._patch.undo()
        self._may_commit = True
        self.until(lambda: not self.open_partitions() and self.world.is_whole())
        self.until(lambda: self.outcome is not None or self.producer.owner.is_dead)

    def open_partitions(self) -> int:
        """Those in which some replica has a transaction open."""
        return len(
            {
                partition.key
                for host in self.world.hosts.values()
                if host.is_ready
                for partition in host.broker.transactions()._partitions
                if partition.log is not None and partition.log.producers.transactions.open
            }
        )

    def jump(self, jump_ms: int) -> None:
        for host in self.world.hosts.values():
            host.clock.skew_ms += jump_ms

    def coordinator_and_leader(self) -> list[BrokerHost]:
        """The coordinator, and another broker that leads a partition of the transaction."""
        topics = self.world.voters.snapshots[self.world.voters.last_index].topics
        number = partition_for(ID.encode(), TRANSACTIONS.partitions)
        coordinator = topics[TRANSACTIONS.topic_id].partitions[number].leader
        (written,) = [topic for topic in topics.values() if topic.name == TOPIC]
        leader = next(each.leader for each in written.partitions if each.leader != coordinator)
        return [self.world.hosts[coordinator], self.world.hosts[leader]]

    def take_id(self) -> None:
        """Another producer takes the transactional id."""

        async def take(client: Client) -> None:
            async with client.producer(transactional_id=ID) as producer, producer.transaction():
                pass

        self._ask(take)

    def read(self) -> list[bytes]:
        """What a new consumer gets."""

        async def read(client: Client) -> list[bytes]:
            async with client.consumer(TOPIC, stop="end") as consumer:
                return sorted([record.value async for record in consumer])

        return self._ask(read)

    def _ask(self, question: Callable[[Client], Any]) -> Any:
        answers = []

        async def ask(client: Client) -> None:
            async with client:
                answers.append(await question(client))

        self._process(ask)
        self.until(lambda: bool(answers))
        return answers[0]


def play(scenario: Callable[[Scene], None]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        plan = Plan(0, clients="sdk", group=False, queue=False)
        report = run(replace(plan, scenario=lambda simulated: scenario(Scene(simulated, patch))))
    assert report.anomaly is None, f"{report.anomaly}: {report.detail}"


@JUMPS
@MOMENTS
def test_a_clock_that_jumps_takes_nothing_from_a_transaction(jump_ms: int, is_ending: bool) -> None:
    def scenario(scene: Scene) -> None:
        if is_ending:
            scene.begin_to_end()
        scene.jump(jump_ms)
        scene.world.run(2.5)  # leaders ask about it meanwhile
        assert scene.open_partitions() == len(VALUES)
        scene.finish()
        assert scene.outcome == "committed"
        assert scene.read() == VALUES

    play(scenario)


@JUMPS
def test_a_clock_that_jumps_does_not_move_the_time_out(jump_ms: int) -> None:
    def scenario(scene: Scene) -> None:
        scene.world.run(1.0)
        scene.producer.crash()
        scene.jump(jump_ms)
        scene.world.run(TIMEOUT_SECONDS - 3.0)
        assert scene.open_partitions() == len(VALUES)
        scene.until(lambda: not scene.open_partitions(), 10.0)
        assert scene.read() == []

    play(scenario)


@pytest.mark.parametrize("then", ["nothing", "its id is taken", "the coordinator dies"])
def test_a_commit_counts_although_its_producer_dies_before_the_markers(then: str) -> None:
    def scenario(scene: Scene) -> None:
        scene.begin_to_end()
        scene.producer.crash()
        if then == "its id is taken":
            scene.take_id()
        elif then == "the coordinator dies":
            lose(scene, scene.coordinator_and_leader()[:1], 0.0)
        else:
            scene.world.run(TIMEOUT_SECONDS + 6.0)  # what is decided does not time out
        scene.finish()
        assert scene.outcome is None
        assert scene.read() == VALUES

    play(scenario)


def lose(scene: Scene, hosts: list[BrokerHost], seconds: float) -> None:
    """Kill them, each so long before the next, and start them again."""
    for host in hosts:
        host.kill()
        scene.world.run(seconds)
    for host in hosts:
        host.start()
    scene.until(scene.world.is_whole)


@MOMENTS
@pytest.mark.parametrize("order", [1, -1], ids=["coordinator first", "leader first"])
@pytest.mark.parametrize("seconds", [0.01, 3.0], ids=["at once", "after the fail-over"])
def test_a_transaction_is_whole_after_coordinator_and_leader_are_lost(
    is_ending: bool, order: int, seconds: float
) -> None:
    def scenario(scene: Scene) -> None:
        if is_ending:
            scene.begin_to_end()
        lose(scene, scene.coordinator_and_leader()[::order], seconds)
        scene.finish()
        if scene.outcome != "committed":
            assert is_ending, scene.outcome
            assert scene.outcome.outcome is Outcome.UNKNOWN, "it is never called aborted"
        assert scene.read() == VALUES

    play(scenario)

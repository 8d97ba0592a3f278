"""A work queue beside everything else in a run: its workers come, go, die and stand still."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Final

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.partitioner import partition_for
from millpond_broker.core.cluster.internal_topics import QUEUES
from tests.sim.cluster.client_pool import ClientPool
from tests.sim.cluster.process import BrokerHost
from tests.sim.cluster.queue_judge import GROUP, QueueJudge
from tests.sim.cluster.queue_worker import Knobs, WorkerProcess
from tests.sim.cluster.topics import STEADY
from tests.sim.cluster.world import World

if TYPE_CHECKING:
    from tests.sim.cluster.run import Run

CALM_SECONDS: Final = 2.0
"""From one change to the next where nothing else happens."""
DEATHS: Final = 5
CUTS: Final = 4
RESTART_SECONDS: Final = 30.0
SLOW_SECONDS: Final = 0.03
"""For a message between two processes."""


class WorkQueue(ClientPool[WorkerProcess]):
    """A work queue whose workers join, leave, die and pause. `next_id`: for the host of another client."""

    def __init__(self, world: World, judge: QueueJudge, next_id: Callable[[], int]) -> None:
        super().__init__(world, Random(f"queue {world.seed}"), next_id, "worker")
        self.judge = judge
        self.common: Knobs | None = None
        """All workers work like that, but for the method that they call."""
        world.watch_workers = judge.watch

    def _make(self, number: int) -> WorkerProcess:
        worker = WorkerProcess(self._world, self._next_id(), f"w{number}", self.judge, self._some_knobs())
        worker.sets_lease = number == 0
        worker.work()
        return worker

    def _has_died(self, member: WorkerProcess) -> None:
        self.judge.died(member.worker_id)

    def _some_knobs(self) -> Knobs:
        random = self._random
        takes = random.choice(("handler", "handler", "loop", "polls"))
        if self.common is not None:
            return self.common._replace(takes=takes)
        return Knobs(
            takes=takes,
            concurrency=random.choice((1, 3, 20)),
            work_seconds=random.choice((0.0, 0.02, 0.2)),
            long_work=random.choice((0.0, 0.0, 0.01)),
            awaits=random.random() < 0.5,
            fails=random.choice((0.0, 0.05, 0.2)),
        )

    def coordinator(self) -> BrokerHost | None:
        """The broker that keeps what becomes of the messages."""
        image = self._world.voters.snapshots[self._world.voters.last_index]
        topic = image.topics.get(QUEUES.topic_id)
        if topic is None:
            return None
        leader = topic.partitions[partition_for(GROUP.encode(), len(topic.partitions))].leader
        return None if leader is None else self._world.hosts[leader]

    def leader_of(self, topic: str) -> BrokerHost | None:
        """The broker that leads some partition of a topic, if there is one."""
        image = self._world.voters.snapshots[self._world.voters.last_index]
        if topic not in image.topic_ids:
            return None
        leader = self._random.choice(image.topics[image.topic_ids[topic]].partitions).leader
        return None if leader is None else self._world.hosts[leader]


def workers_come_and_go(run: Run) -> None:
    """A scenario in which workers join and leave, one after the other, and nothing else happens."""
    queue = _calm(run)
    queue.judge.is_swift = True
    for what in ("join", "leave", "join", "join", "leave"):
        run.world.run(CALM_SECONDS)
        queue.change((what,))
    run.world.run(CALM_SECONDS)


def brokers_restart(run: Run) -> None:
    """A scenario in which all brokers are restarted, one after the other, while workers work."""
    queue = _calm(run)
    queue.judge.is_quiet = True
    run.world.run(CALM_SECONDS)
    for host in run.world.hosts.values():
        host.stop()
        run.world.run(RESTART_SECONDS, lambda: not run.world.is_whole())
        run.world.run(RESTART_SECONDS, run.world.is_whole)
    run.world.run(CALM_SECONDS)


def _calm(run: Run) -> WorkQueue:
    assert run.queue is not None, "it is asked for"
    run.queue.common = Knobs(concurrency=5, work_seconds=0.02)
    run.queue.judge.is_quiet = True
    run.workload.begin()
    run.queue.begin(2, changes=())
    return run.queue


def leaders_die(run: Run) -> None:
    """A scenario in which brokers die while workers are at work, and many messages fail: the one that hands
    out messages, the one that keeps what becomes of them, both, or the one with the dead letters.
    """
    assert run.queue is not None, "it is asked for"
    queue = run.queue
    queue.common = Knobs(concurrency=5, work_seconds=0.3, long_work=0.01, fails=0.3)
    run.workload.begin()
    queue.begin(3, changes=())
    for number in range(DEATHS):
        run.world.run(run.random.uniform(2.0, 5.0))
        both = queue.leader_of(STEADY), queue.coordinator()
        struck = (both[:1], both[1:], (queue.leader_of(STEADY + DEAD_LETTERS),), both)[number % 4]
        for host in struck:
            if host is not None:
                host.kill()
    run.world.run(CALM_SECONDS)


def workers_are_cut_off(run: Run) -> None:
    """A scenario in which one worker after the other cannot reach the brokers, for a moment or for too long,
    and goes on with its work.
    """
    assert run.queue is not None, "it is asked for"
    run.queue.common = Knobs(concurrency=5, work_seconds=0.2, long_work=0.2)
    run.workload.begin()
    run.queue.begin(3, changes=())
    for _ in range(CUTS):
        run.world.run(run.random.uniform(1.0, 3.0))
        worker = run.random.choice(run.queue.members)
        run.queue.cut_off(worker, list(run.world.hosts), run.random.choice((1.0, 8.0)))
        run.world.run(3.0)
    run.world.run(8.0)


def answers_are_lost(run: Run) -> None:
    """A scenario in which many messages die, and the network is slow: some brokers die before it is stored
    that they have produced a dead letter, and the next ones produce it again.
    """
    assert run.queue is not None, "it is asked for"
    queue = run.queue
    queue.common = Knobs(concurrency=5, work_seconds=0.02, fails=0.5)
    run.workload.begin()
    queue.begin(2, changes=())
    run.world.run(CALM_SECONDS)
    for link in run.world.network.links():
        link.delay = SLOW_SECONDS
    for _ in range(DEATHS):
        run.world.run(run.random.uniform(1.0, 4.0))
        if (host := queue.leader_of(STEADY)) is not None:
            host.kill()
    run.world.run(CALM_SECONDS)

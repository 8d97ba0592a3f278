"""What a work queue promises, judged by what brokers say to workers on the wire, and by what these do.

    settled-again       a message that was settled, or is a dead letter, is handed out no more
    two-workers         one that a worker has in work goes to no other, unless the first one was out of reach
                        of the partition's leader for five seconds, or was lost
    late-settlement     an outcome counts only if nobody has got the message since
    charged             an attempt counts only if it failed, or if its worker was lost
    job-lost            what is settled was done, or is a dead letter
    letter-lost         each dead letter is in its topic
    letter-repeated     and is there once
    letter-of-done      and is none of a message that was done
    undone              in the end everything is settled
    repeated            where no worker is lost, none begins a message again that was begun before
    paused              where nothing happens but that workers come and go, messages wait for nobody

The last two are judged in quiet runs only.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from millpond.v1 import queues_pb2 as pb
from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.records.batch import decode_batch
from millpond_broker.core.queues.lease_table import LeaseTable
from tests.sim.cluster.calls import Seen
from tests.sim.cluster.clients import Key
from tests.sim.cluster.process import BrokerHost
from tests.sim.cluster.topics import STEADY
from tests.sim.cluster.world import Anomaly, World

GROUP: Final = "q"
"""Its name."""
AWAY_SECONDS: Final = 4.99
"""Five seconds of any broker's clock."""
PAUSE_SECONDS: Final = 0.5
"""From when a message is acknowledged to its producer until a worker with nothing else to do begins it."""

_ENDS: Final = (pb.VERDICT_ACK, pb.VERDICT_EXPIRE)


@dataclass(slots=True)
class _Message:
    """What is known of one."""

    ticket: int = 0
    """Of the latest lease."""
    lessee: str = ""
    leased_at: float = 0.0
    nacked: int = 0
    """The latest lease that was given up with a failure."""
    excuses: int = 0
    """Reasons for which an attempt may have been counted."""
    worker: str = ""
    """Whose program has it, and has said nothing that ends that."""
    held_since: float = 0.0
    """When it was leased to that worker. A worker that was cut off may get it, and begin it, much later."""
    begins: int = 0
    """Since a program was last allowed to see it again."""
    is_done: bool = False
    """A program has done it."""
    fate: str = ""
    """"settled" or "dead", once a broker has said so."""


@dataclass(slots=True)
class _Reach:
    """When a partition's leader heard from a worker."""

    heard_at: float
    lost_at: float = float("-inf")
    """When it had last not heard of it for AWAY_SECONDS."""


class QueueJudge:
    """Checks the promises of a work queue. What it finds ends the run."""

    def __init__(self, world: World, trimmed: Callable[[], Mapping[Key, int]]) -> None:
        """`trimmed`: before which offset messages may be gone."""
        self.is_quiet = False
        """No worker is lost, and nothing fails: nothing is done twice."""
        self.is_swift = False
        """Likewise, and brokers are left alone: nothing waits."""
        self._world = world
        self._trimmed = trimmed
        self._messages: dict[Key, dict[int, _Message]] = {}
        self._reach: dict[tuple[str, Key], _Reach] = {}
        self._leased_at: dict[tuple[Key, int], float] = {}
        """By partition and ticket."""
        self._dead: dict[str, None] = {}
        """Workers that died."""
        self._acknowledged_at: dict[Key, dict[int, float]] = {}

    def _message(self, key: Key, offset: int) -> _Message:
        return self._messages.setdefault(key, {}).setdefault(offset, _Message())

    def _found(self, name: str, told: str) -> None:
        self._world.failure = self._world.failure or Anomaly(name, told)

    def _leader(self, key: Key) -> int | None:
        topic = self._world.voters.snapshots[self._world.voters.last_index].topics.get(key[0])
        return None if topic is None else topic.partitions[key[1]].leader

    # --- what brokers hear and say ----------------------------------------------------------------------

    def watch(self, host: BrokerHost) -> Seen:
        """Hears of the messages of one worker's stream, at the broker that serves it."""
        worker = ""
        places: dict[int, Key] = {}
        sent: dict[int, tuple[Key, Any]] = {}

        def seen(way: str, data: bytes) -> None:
            nonlocal worker
            if way == "<":
                request = pb.WorkRequest.FromString(data)
                if request.HasField("worker"):
                    worker = request.worker.worker_id
                places.update({each.handle: (each.topic_id, each.partition) for each in request.start})
                self._heard(worker, places.values(), host)
                for settlement in request.settlements:
                    if settlement.handle in places:
                        sent[settlement.number] = places[settlement.handle], settlement
                        self._given_up(places[settlement.handle], settlement)
                if request.done:
                    self._has_left(worker, places.values())
                return
            response = pb.WorkResponse.FromString(data)
            for settled in response.settled:
                if settled.number in sent:
                    self._settled(worker, *sent.pop(settled.number), settled)
            for leased in response.leased:
                self._leased(worker, places[leased.handle], leased)
            for ended in response.ended:
                places.pop(ended.handle, None)

        return seen

    def _heard(self, worker: str, keys: Iterable[Key], host: BrokerHost) -> None:
        now = self._world.loop.time()
        for key in keys:
            if self._leader(key) != host.broker_id:
                continue
            reach = self._reach.setdefault((worker, key), _Reach(now))
            if now - reach.heard_at >= AWAY_SECONDS:
                reach.lost_at = now
            reach.heard_at = now

    def _was_lost(self, worker: str, key: Key, since: float) -> bool:
        """Whether a worker was out of reach for long enough since then."""
        reach = self._reach.get((worker, key))
        if worker in self._dead or reach is None or reach.lost_at > since:
            return True
        return self._world.loop.time() - reach.heard_at >= AWAY_SECONDS

    def _given_up(self, key: Key, settlement: Any) -> None:
        """A worker has said that it does not have some messages any more."""
        if settlement.verdict in _ENDS:
            return
        for offset in range(settlement.start, settlement.end):
            known = self._message(key, offset)
            known.begins = 0
            if settlement.verdict != pb.VERDICT_RELEASE and known.nacked != settlement.ticket:
                known.nacked = settlement.ticket
                known.excuses += 1

    def _has_left(self, worker: str, keys: Iterable[Key]) -> None:
        """What it still has goes back."""
        for key in keys:
            for known in self._messages.get(key, {}).values():
                if known.worker == worker:
                    known.worker, known.begins = "", 0

    def _leased(self, worker: str, key: Key, leased: Any) -> None:
        self._world.count("messages leased")
        self._leased_at[key, leased.ticket] = self._world.loop.time()
        for offset in range(leased.start, leased.end):
            known, told = self._message(key, offset), f"{_named(key)}-{offset} goes to {worker[:8]}"
            if known.fate:
                self._found("settled-again", f"{told}, and was {known.fate}")
            if known.worker and not self._was_lost(known.worker, key, known.held_since):
                self._found("two-workers", f"{told}, and {known.worker[:8]} has it in work")
            if known.lessee and self._was_lost(known.lessee, key, known.leased_at):
                known.excuses += 1
                known.begins = 0
            if leased.failures > known.excuses:
                self._found("charged", f"{told}, with {leased.failures} failures instead of {known.excuses}")
            known.ticket, known.lessee, known.leased_at = leased.ticket, worker, self._world.loop.time()

    def _settled(self, worker: str, key: Key, settlement: Any, settled: Any) -> None:
        """A broker has said what became of an outcome."""
        lost, unknown, dead = map(_offsets, (settled.lost, settled.unknown, settled.dead))
        for offset in range(settlement.start, settlement.end):
            known = self._message(key, offset)
            if known.worker == worker and known.ticket == settlement.ticket:
                known.worker = ""
            if offset in lost:
                self._world.count("outcomes too late")
            elif offset in unknown:  # somebody has settled it before
                known.fate = known.fate or "settled"
            elif offset in dead:
                known.fate = "dead"
            elif settlement.verdict in _ENDS:
                known.fate = known.fate or "done"
                if known.ticket > settlement.ticket:
                    told = f"{worker[:8]} settles {_named(key)}-{offset}, and {known.lessee[:8]} has it"
                    self._found("late-settlement", told)

    # --- what workers do --------------------------------------------------------------------------------

    def acknowledged(self, key: Key, end: int) -> None:
        """A producer was told that all messages below `end` are committed."""
        self._acknowledged_at.setdefault(key, {}).setdefault(end - 1, self._world.loop.time())

    def begun(self, worker: str, key: Key, offset: int, ticket: int) -> None:
        """A worker's program has got a message."""
        known, now = self._message(key, offset), self._world.loop.time()
        told = f"{worker[:8]} begins {_named(key)}-{offset}"
        if self.is_quiet and known.begins:
            self._found("repeated", f"{told}, which was begun before")
        since = self._acknowledged_at.get(key, {}).get(offset, now)
        if self.is_swift and not known.excuses and now - since > PAUSE_SECONDS:
            self._found("paused", f"{told}, {now - since:.3f} s after it was there")
        known.worker, known.held_since = worker, self._leased_at[key, ticket]
        known.begins += 1

    def done(self, key: Key, offset: int) -> None:
        """The program is done with it, and about to say so."""
        self._message(key, offset).is_done = True

    def given_back(self, key: Key, offset: int) -> None:
        """The program is not done with it, and about to say so."""
        known = self._message(key, offset)
        known.worker, known.begins = "", 0

    def died(self, worker: str) -> None:
        """A worker ended where it stood."""
        self._dead[worker] = None
        for known in [known for of_it in self._messages.values() for known in of_it.values()]:
            if known.worker == worker:
                known.worker = ""

    # --- the end ----------------------------------------------------------------------------------------

    def is_all_settled(self, committed_end: Callable[[Key], int]) -> bool:
        """Whether the leaders have nothing to do any more."""
        return not any(self.left(committed_end))

    def left(self, committed_end: Callable[[Key], int]) -> Iterator[str]:
        """What is not settled, by partition."""
        for key in self._partitions():
            delivery, end = self._delivery(key), committed_end(key)
            if delivery is None:
                if end:
                    yield f"{_named(key)} has no delivery"
                continue
            head = delivery.progress.head
            if head < end or len(delivery.letters) or delivery.changes.has_changes:
                yield f"{_named(key)} is at {head} of {end}, {len(delivery.letters)} letters"

    def backlog(self, committed_end: Callable[[Key], int]) -> int:
        """The most messages that can still be unsettled."""
        deliveries = {key: self._delivery(key) for key in self._partitions()}
        return sum(
            committed_end(key) - (0 if delivery is None else delivery.progress.head)
            for key, delivery in deliveries.items()
        )

    def _partitions(self) -> list[Key]:
        image = self._world.voters.snapshots[self._world.voters.last_index]
        topic_id = image.topic_ids[STEADY]
        return [(topic_id, number) for number in range(len(image.topics[topic_id].partitions))]

    def _delivery(self, key: Key) -> LeaseTable | None:
        leader = self._leader(key)
        broker = None if leader is None else self._world.hosts[leader].broker
        if broker is None or broker._features is None:
            return None
        return broker._features.queues._dispatchers.running(GROUP, *key)

    def judge_all(self, committed_end: Callable[[Key], int]) -> None:
        """Once all is settled. Raises Anomaly."""
        letters = self._letters()
        if twice := [place for place, count in letters.items() if count > 1]:
            raise Anomaly("letter-repeated", f"{twice[:5]}")
        trimmed = self._trimmed()
        image = self._world.voters.snapshots[self._world.voters.last_index]
        topic_id = image.topic_ids[STEADY]
        for number in range(len(image.topics[topic_id].partitions)):
            key = topic_id, number
            for offset in range(trimmed.get(key, 0), committed_end(key)):
                known, is_letter = self._message(key, offset), (number, offset) in letters
                if known.fate == "dead" and not is_letter:
                    raise Anomaly("letter-lost", f"{_named(key)}-{offset}")
                if known.fate == "done" and is_letter:
                    raise Anomaly("letter-of-done", f"{_named(key)}-{offset}")
                if not (known.is_done or is_letter):
                    raise Anomaly("job-lost", f"{_named(key)}-{offset} is settled, and nobody has done it")
        self._world.count("queues judged")
        self._world.counts["dead letters"] = self._world.counts.get("dead letters", 0) + len(letters)

    def _letters(self) -> Counter[tuple[int, int]]:
        """Dead letters of the topic, by the partition and the offset of the message."""
        found: Counter[tuple[int, int]] = Counter()
        image = self._world.voters.snapshots[self._world.voters.last_index]
        topic_id = image.topic_ids.get(STEADY + DEAD_LETTERS)
        leader = None if topic_id is None else image.topics[topic_id].partitions[0].leader
        broker = None if leader is None else self._world.hosts[leader].broker
        if topic_id is None or broker is None or broker._partitions is None:
            return found
        partition = broker._partitions.find(topic_id, 0)
        offset, end = partition.bounds()[:2]
        while offset < end:
            for stored in partition.read(offset, 1 << 20):
                for record in decode_batch(stored.batch).records(*partition.name):
                    headers = record.headers
                    place = headers["millpond-dead-partition"], headers["millpond-dead-offset"]
                    found[int(place[0]), int(place[1])] += 1
                offset = stored.batch.header.next_offset
        return found


def _offsets(ranges: Iterable[Any]) -> set[int]:
    return {offset for each in ranges for offset in range(each.start, each.end)}


def _named(key: Key) -> str:
    return f"{key[0].hex()[:8]}-{key[1]}"

"""Decides which replicas the controller moves next, while balancing is on (rule 55).

Unlike `millpond cluster rebalance`, the balancer plans only a few moves at a time, from the current metadata.
So a new controller needs no state to go on, and each step takes one pass over the partitions.

`Balancer.plan` runs whenever the controller has no more urgent command to propose.

All moves share the throttle, even manual ones, unless they have their own or a `catch_up_rate` (rule 79).
Partitions that refuse writes are copied beside the other moves, and are not throttled.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

from millpond.wire.records.record import TopicPartition
from millpond.wire.spread import Spread, with_leader
from millpond_broker.core.cluster.internal_topics import shown_name
from millpond_broker.core.cluster.room import Room
from millpond_broker.core.cluster.sessions import BrokerSession
from millpond_broker.core.metadata.balancing import has_moves
from millpond_broker.core.metadata.commands import (
    Command,
    Reassignment,
    ReassignPartitions,
    SetBalancing,
)
from millpond_broker.core.metadata.image import MOVES_AT_ONCE, MetadataImage, PartitionImage, TopicImage
from millpond_broker.core.metadata.replicas import running
from millpond_broker.core.metadata.topic_changes import tally

SETTLE_MS: Final = 30_000
"""How long all brokers must have run without health problems before anything moves. The pauses of a rolling
restart are shorter.
"""
IDLE_PASS_MS: Final = 5000
"""The time between two passes while no topic changes."""
PASS_MS_MIN: Final = 200
"""The time between two passes after a topic has changed."""
REORDERED_MAX: Final = 100
"""How many leaderships are passed on in one step. A few take a chain of several partitions."""
CHOICES_MAX: Final = 8
"""How many brokers of each rack are tried for a replica."""
BALANCED: Final = "balanced"
"""The status when nothing is left to do."""


class _Disturbance(NamedTuple):
    """Something that was wrong with the cluster. Balancing rests until `SETTLE_MS` after it was last seen."""

    seen_at_ms: int
    reason: str


class _LastPass(NamedTuple):
    """When the partitions were last examined, and the `MetadataImage.topics` of that time."""

    at_ms: int
    topics: Mapping[bytes, TopicImage]


class Balancer:
    """One controller's balancing. All times are by the clock of its sessions."""

    def __init__(self) -> None:
        self._absent_since: dict[int, int] = {}
        """When this controller first saw each broker with replicas absent. The broker may have left earlier,
        so it is never replaced too soon.
        """
        self._disturbance: _Disturbance | None = None
        self._last_pass: _LastPass | None = None

    def plan(self, image: MetadataImage, live: Mapping[int, BrokerSession], now_ms: int) -> list[Command]:
        """Return the commands to propose now: the moves to begin, and the status if it has changed."""
        absent = frozenset(tally(image).held) - running(image)
        self._absent_since = {broker: self._absent_since.get(broker, now_ms) for broker in absent}
        if not image.balancing.is_on:
            self._disturbance = None
            self._last_pass = None
            if image.balancing.status and not has_moves(image):
                return [SetBalancing(status="")]  # the last moves have ended
            return []
        since_max = now_ms - image.balancing.replace_after_ms
        gone = {broker for broker, since in self._absent_since.items() if since <= since_max}
        moves: list[Reassignment] = []
        reason = self._why_rest(image, live, absent - gone, now_ms)
        if reason is not None:
            status = f"resting: {reason}"
            self._last_pass = None
        elif self._is_pass_due(image, now_ms):
            self._last_pass = _LastPass(now_ms, image.topics)
            moves, status = _Pass(image, _rooms_of_running(image, live)).run()
        else:
            return []
        commands: list[Command] = []
        if moves:
            commands.append(ReassignPartitions(tuple(moves)))
        if status != image.balancing.status:
            commands.append(SetBalancing(status=status))
        return commands

    def _is_pass_due(self, image: MetadataImage, now_ms: int) -> bool:
        last_pass = self._last_pass
        if last_pass is None:
            return True
        pause_ms = IDLE_PASS_MS if last_pass.topics is image.topics else PASS_MS_MIN
        return now_ms - last_pass.at_ms >= pause_ms

    def _why_rest(
        self, image: MetadataImage, live: Mapping[int, BrokerSession], away: frozenset[int], now_ms: int
    ) -> str | None:
        """Return why no move may begin now, or None. `away` has the absent brokers that may still return.
        Also records disturbances.
        """
        brokers = [image.brokers[broker_id] for broker_id in sorted(running(image))]
        if away:
            return f"broker {min(away)} is away, and is not replaced yet"
        if len({broker.version for broker in brokers}) > 1:
            self._disturbance = _Disturbance(now_ms, "the brokers are being upgraded")
        for broker in brokers:
            session = live.get(broker.broker_id)
            room = None if session is None else session.room
            is_settled = session is not None and now_ms - session.opened_at_ms >= SETTLE_MS
            if room is None or not is_settled:
                return "a broker, or the controller, has just started"
            if room.trouble:
                reason = f"broker {broker.broker_id} has the health problem {room.trouble}"
                self._disturbance = _Disturbance(now_ms, reason)
        disturbance = self._disturbance
        if disturbance is not None and now_ms - disturbance.seen_at_ms < SETTLE_MS:
            return disturbance.reason
        return None


def _rooms_of_running(image: MetadataImage, live: Mapping[int, BrokerSession]) -> dict[int, Room]:
    """Return the disk reports of the running brokers, by broker id."""
    rooms = {}
    for broker in running(image):
        room = live[broker].room
        if room is not None:
            rooms[broker] = room
    return rooms


class _Part(NamedTuple):
    """A partition with its topic."""

    number: int
    topic: TopicImage
    state: PartitionImage

    @property
    def key(self) -> TopicPartition:
        return TopicPartition(self.topic.name, self.number)

    @property
    def refuses_writes(self) -> bool:
        return self.topic.refuses_writes(self.state)

    def __str__(self) -> str:
        return f"{shown_name(self.topic)}-{self.number}"


class _Pass:
    """One pass over all partitions. Its goals are, in this order: replacing missing replicas, the most urgent
    first; spreading replicas over racks; equal numbers of replicas; and equal numbers of preferred leaders,
    within each topic and then in total.

    The counts of replicas and space include the moves in progress, and those that the pass has chosen.
    """

    def __init__(self, image: MetadataImage, rooms: Mapping[int, Room]) -> None:
        self._rooms = rooms
        self._racks = {key: broker.rack for key, broker in image.brokers.items()}
        self._spare = {
            broker: room.spare_bytes for broker, room in rooms.items() if not image.brokers[broker].is_leaving
        }
        """The brokers that may hold replicas, each with the bytes that it can still take."""
        parts = (
            _Part(number, topic, state)
            for topic in image.topics.values()
            for number, state in enumerate(topic.partitions)
        )
        # Sorted by number, so that the moves are spread over all topics.
        self._parts = sorted(parts, key=lambda part: part.number)
        self._held = Counter(member for part in self._parts for member in part.state.target)
        """By broker, the number of its replicas."""
        self._moves: dict[tuple[bytes, int], Reassignment] = {}
        """The reassignments that this pass has chosen, by topic id and partition number."""
        self._obstacle = ""
        """The first reason for which a move was impossible, for the status."""
        self._moving = 0
        """How many partitions are being copied to a new replica."""
        self._urgently_moving = 0
        """How many of the moving partitions refuse writes."""
        for part in self._parts:
            if part.state.adding and part.state.leader is not None:
                self._count_move(part)
                for member in self._spare.keys() & part.state.adding:
                    self._spare[member] -= self._size_of(part)
        self._lightest = self._find_lightest()

    def run(self) -> tuple[list[Reassignment], str]:
        """Return the moves, and the status."""
        lacking = [part for part in self._parts if not self._spare.keys() >= {*part.state.target}]
        for part in sorted(lacking, key=self._rank_of_repair):
            self._replace_missing(part)
        rack_count = len({self._racks[broker] for broker in self._spare})
        whole = [part for part in self._parts if self._is_whole(part)]
        if rack_count > 1:
            for part in whole:
                if self._count_racks(part.state.replicas) < min(len(part.state.replicas), rack_count):
                    self._spread_over_racks(part)
        for part in whole:
            self._even_out(part)
        if not self._moving and not self._moves:
            self._even_out_leaders(whole)
        return [*self._moves.values()], self._status(are_all_whole=len(whole) == len(self._parts))

    def _status(self, *, are_all_whole: bool) -> str:
        if self._moving:
            return "moving replicas"
        if self._moves:
            return "moving leaders"
        if self._obstacle:
            return f"waiting: {self._obstacle}"
        if not are_all_whole:
            return "waiting: some replicas are not in sync"
        return BALANCED

    def _rank_of_repair(self, part: _Part) -> tuple[int, int]:
        """Return the key that sorts repairs by urgency.

        Partitions that refuse writes come first, and of those the smallest, whose copies are complete
        soonest. The others follow by how few replicas they have in sync.
        """
        if part.refuses_writes:
            return 0, self._size_of(part)
        return 1, len(part.state.isr)

    def _is_whole(self, part: _Part) -> bool:
        """Whether all replicas are in sync, and no reassignment is in progress."""
        state = part.state
        if state.adding or state.removing:
            return False
        return len(state.isr) == len(state.replicas)

    def _replace_missing(self, part: _Part) -> None:
        """Replace the replicas on brokers that are gone or leaving. One that no broker can take stays."""
        state = part.state
        if state.leader is None:
            self._obstacle = self._obstacle or f"{part} has no leader to copy from"
            return
        # A move in progress may always get another target, since it is counted already.
        if not state.adding and not self._may_move(part):
            return
        target = list(state.target)
        missing = [broker for broker in target if broker not in self._spare]
        for old in missing:
            free = [broker for broker in self._spare if broker not in target]
            able = [broker for broker in free if broker in state.isr or self._has_room(broker, part)]
            being_removed = [broker for broker in state.removing if broker not in target]
            if able:
                staying = [broker for broker in target if broker != old]
                target[target.index(old)] = self._best_replacement(able, staying, state.isr)
            elif old in state.adding and being_removed:
                target[target.index(old)] = being_removed[0]  # takes back this part of the move
            elif not free:
                self._obstacle = self._obstacle or f"no broker is left to take {part} from broker {old}"
        if tuple(target) != state.target:
            self._move(part, target)

    def _best_replacement(self, candidates: Sequence[int], staying: Sequence[int], isr: Sequence[int]) -> int:
        """Prefer the rack with the fewest staying replicas, then a broker in sync, then a light one."""
        replicas_by_rack = Counter(self._racks[broker] for broker in staying)

        def cost(broker: int) -> tuple[int, bool, int, int]:
            return replicas_by_rack[self._racks[broker]], broker not in isr, self._held[broker], broker

        return min(candidates, key=cost)

    def _spread_over_racks(self, part: _Part) -> None:
        """Move one of the replicas that share a rack to a rack that has none."""
        if not self._may_move(part):
            return
        replicas = part.state.replicas
        replicas_by_rack = Counter(self._racks[broker] for broker in replicas)
        sharing = (broker for broker in replicas if replicas_by_rack[self._racks[broker]] > 1)
        old = max(sharing, key=self._held.__getitem__)
        for new in self._lightest:
            if not replicas_by_rack[self._racks[new]] and self._has_room(new, part):
                self._move(part, _with_replaced(replicas, old, new))
                return

    def _even_out(self, part: _Part) -> None:
        """Move a replica to a broker that holds at least two fewer, unless the partition loses a rack."""
        if not self._may_move(part):
            return
        for old, new in self._uneven_pairs(part.state.replicas):
            target = _with_replaced(part.state.replicas, old, new)
            keeps_racks = self._count_racks(target) >= self._count_racks(part.state.replicas)
            if keeps_racks and self._has_room(new, part):
                self._move(part, target)
                return

    def _uneven_pairs(self, replicas: Sequence[int]) -> Iterator[tuple[int, int]]:
        """Yield (a replica's broker, another broker that holds at least two fewer), the fullest replica
        first.
        """
        for old in sorted(replicas, key=self._held.__getitem__, reverse=True):
            for new in self._lightest:
                if self._held[old] - self._held[new] < 2:
                    break
                if new not in replicas:
                    yield old, new

    def _even_out_leaders(self, parts: Sequence[_Part]) -> None:
        """Reorder the replicas of these partitions to spread the preferred leaders. Nothing is copied."""
        movable = {part.key: part for part in parts}

        def takers(key: TopicPartition, leader: int) -> list[int]:
            replicas = movable[key].state.replicas if key in movable else ()
            return [broker for broker in replicas if broker != leader and broker in self._spare]

        leaders = Spread({*self._spare, *(part.state.replicas[0] for part in self._parts)}, takers)
        for part in self._parts:
            leaders.add(part.key, part.state.replicas[0])
        chains = leaders.even_out(dict.fromkeys(key.topic for key in movable))
        chosen = {key: new for chain in islice(chains, REORDERED_MAX) for key, _old, new in chain}
        for key, leader in chosen.items():
            replicas = movable[key].state.replicas
            if leader != replicas[0]:
                self._move(movable[key], with_leader(replicas, leader))

    def _may_move(self, part: _Part) -> bool:
        """Whether another move may begin, and this pass has not chosen one for the partition yet."""
        # A partition that refuses writes does not wait for the throttled moves, which may take hours.
        ahead = self._urgently_moving if part.refuses_writes else self._moving
        return ahead < MOVES_AT_ONCE and (part.topic.topic_id, part.number) not in self._moves

    def _count_move(self, part: _Part) -> None:
        self._moving += 1
        if part.refuses_writes:
            self._urgently_moving += 1

    def _has_room(self, broker: int, part: _Part) -> bool:
        """Whether the broker has space for the partition. If not, that is recorded as an obstacle."""
        if self._spare[broker] >= self._size_of(part):
            return True
        self._obstacle = self._obstacle or f"broker {broker} has too little free space for {part}"
        return False

    def _size_of(self, part: _Part) -> int:
        """Return the partition's size by its leader's report, or 0 without such a report."""
        leader = part.state.leader
        if leader is None or leader not in self._rooms:
            return 0
        return self._rooms[leader].size_of(part.topic.topic_id, part.number)

    def _count_racks(self, brokers: Sequence[int]) -> int:
        return len({self._racks[broker] for broker in brokers})

    def _find_lightest(self) -> list[int]:
        """Return the brokers to try as targets, those with the fewest replicas first.

        Each rack contributes up to `CHOICES_MAX`, and brokers without spare space only if it has too few
        others.
        """
        by_rack = defaultdict[str, list[int]](list)
        for broker in sorted(self._spare, key=lambda key: (self._spare[key] < 0, self._held[key], key)):
            by_rack[self._racks[broker]].append(broker)
        choices = (broker for brokers in by_rack.values() for broker in brokers[:CHOICES_MAX])
        return sorted(choices, key=lambda broker: (self._held[broker], broker))

    def _move(self, part: _Part, target: list[int]) -> None:
        """Choose a reassignment, and update the counts as if it were finished."""
        state = part.state
        added = [broker for broker in target if broker not in state.replicas]
        for broker in added:
            self._spare[broker] -= self._size_of(part)
        self._held.subtract(state.target)
        self._held.update(target)
        if added:
            if not state.adding:
                self._count_move(part)
            self._lightest = self._find_lightest()
        topic_id = part.topic.topic_id
        self._moves[topic_id, part.number] = Reassignment(
            topic_id, part.number, tuple(target), state.partition_epoch
        )


def _with_replaced(replicas: Sequence[int], old: int, new: int) -> list[int]:
    return [new if broker == old else broker for broker in replicas]

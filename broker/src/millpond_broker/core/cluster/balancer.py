"""Decides which replicas the controller moves next, while balancing is on (rule 55).

Unlike `millpond cluster rebalance`, the balancer plans only a few moves at a time, from the current metadata.
So a new controller needs no state to go on, and each step takes one pass over the partitions.

`cluster.controller` calls `Balancer.plan` whenever it has no more urgent command to propose.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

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
"""How many partitions get another preferred leader in one step."""
CHOICES_MAX: Final = 8
"""How many brokers of each rack are tried for a replica."""
BALANCED: Final = "balanced"
"""The status when nothing is left to do."""


class Balancer:
    """One controller's balancing. Times are those of its sessions."""

    def __init__(self) -> None:
        self._absent_since: dict[int, int] = {}
        """As far as this controller has seen, so a broker is never replaced early."""
        self._unrest: tuple[int, str] | None = None
        """When something was last wrong, and what."""
        self._passed: tuple[int, object] | None = None
        """When the last pass was, and over which topics."""

    def plan(self, image: MetadataImage, live: Mapping[int, BrokerSession], now_ms: int) -> list[Command]:
        """Return the moves to begin now, and the status if it has changed."""
        absent = frozenset(tally(image).held) - running(image)
        self._absent_since = {each: self._absent_since.get(each, now_ms) for each in absent}
        if not image.balancing.is_on:
            self._unrest = self._passed = None
            return [SetBalancing(status="")] if image.balancing.status and not has_moves(image) else []
        since_max = now_ms - image.balancing.replace_after_ms
        gone = {each for each, since in self._absent_since.items() if since <= since_max}
        moves: list[Reassignment] = []
        if (reason := self._why_rest(image, live, absent - gone, now_ms)) is not None:
            status = f"resting: {reason}"
            self._passed = None
        elif self._passed and now_ms - self._passed[0] < (
            IDLE_PASS_MS if self._passed[1] is image.topics else PASS_MS_MIN
        ):
            return []
        else:
            self._passed = now_ms, image.topics
            rooms = {each: room for each in running(image) if (room := live[each].room) is not None}
            moves, status = _Pass(image, rooms).run()
        commands: list[Command] = [ReassignPartitions(tuple(moves))] if moves else []
        return commands if status == image.balancing.status else [*commands, SetBalancing(status=status)]

    def _why_rest(
        self, image: MetadataImage, live: Mapping[int, BrokerSession], away: frozenset[int], now_ms: int
    ) -> str | None:
        brokers = [image.brokers[each] for each in sorted(running(image))]
        if away:
            return f"broker {min(away)} is away, and is not replaced yet"
        if len({(each.version, each.feature_level) for each in brokers}) > 1:
            self._unrest = now_ms, "the brokers are being upgraded"
        for broker in brokers:
            session = live.get(broker.broker_id)
            if session is None or session.room is None or now_ms - session.opened_at_ms < SETTLE_MS:
                return "a broker, or the controller, has just started"
            if session.room.trouble:
                reason = f"broker {broker.broker_id} has the health problem {session.room.trouble}"
                self._unrest = now_ms, reason
        return self._unrest[1] if self._unrest and now_ms - self._unrest[0] < SETTLE_MS else None


class _Part(NamedTuple):
    number: int
    topic: TopicImage
    state: PartitionImage

    @property
    def refuses_writes(self) -> bool:
        return self.topic.refuses_writes(self.state)

    def __str__(self) -> str:
        return f"{shown_name(self.topic)}-{self.number}"


class _Pass:
    """One pass: first for copies that are missing, by urgency, then for racks, then for equal shares."""

    def __init__(self, image: MetadataImage, rooms: Mapping[int, Room]) -> None:
        self._rooms = rooms
        self._racks = {key: broker.rack for key, broker in image.brokers.items()}
        self._spare = {key: it.spare_bytes for key, it in rooms.items() if not image.brokers[key].is_leaving}
        """The brokers that may hold replicas, each with the bytes that it can still take."""
        parts = (
            _Part(number, topic, state)
            for topic in image.topics.values()
            for number, state in enumerate(topic.partitions)
        )
        self._parts = sorted(parts, key=lambda part: part.number)  # so that every topic gives some
        self._held = Counter(member for part in self._parts for member in part.state.target)
        self._led = Counter(part.state.replicas[0] for part in self._parts)
        self._moves: dict[tuple[bytes, int], Reassignment] = {}
        self._obstacle = ""
        self._moving = 0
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
        rack_count = len({self._racks[each] for each in self._spare})
        whole = [part for part in self._parts if self._is_whole(part)]
        for part in whole if rack_count > 1 else ():
            if self._count_racks(part.state.replicas) < min(len(part.state.replicas), rack_count):
                self._spread_over_racks(part)
        for part in whole:
            self._even_out(part)
        if not (self._moving or self._moves):
            self._even_out_leaders(whole)
        if self._moving or self._moves:
            status = "moving replicas" if self._moving else "moving leaders"
        elif self._obstacle:
            status = f"waiting: {self._obstacle}"
        else:
            status = BALANCED if len(whole) == len(self._parts) else "waiting: some replicas are not in sync"
        return [*self._moves.values()], status

    def _rank_of_repair(self, part: _Part) -> tuple[int, int]:
        """Partitions that refuse writes come first, and of those the smallest, which are back soonest. The
        others follow by how few copies they have.
        """
        if part.refuses_writes:
            return 0, self._size_of(part)
        return 1, len(part.state.isr)

    def _is_whole(self, part: _Part) -> bool:
        state = part.state
        return len(state.isr) == len(state.replicas) and not (state.adding or state.removing)

    def _replace_missing(self, part: _Part) -> None:
        """Replace the replicas on brokers that are gone or leaving. A replica without a successor stays."""
        state = part.state
        target = list(part.state.target)
        if state.leader is None:
            self._obstacle = self._obstacle or f"{part} has no leader to copy from"
        if state.leader is None or not (state.adding or self._may_move(part)):
            return
        for old in [each for each in target if each not in self._spare]:
            used = Counter(self._racks[each] for each in target if each != old)
            free = [each for each in self._spare if each not in target]
            able = [each for each in free if each in state.isr or self._has_room(each, part)]
            if able:
                new = min(
                    able, key=lambda it: (used[self._racks[it]], it not in state.isr, self._held[it], it)
                )
                target[target.index(old)] = new
            elif old in state.adding and (back := [each for each in state.removing if each not in target]):
                target[target.index(old)] = back[0]
            elif not free:
                self._obstacle = self._obstacle or f"no broker is left to take {part} from broker {old}"
        if tuple(target) != state.target:
            self._move(part, target)

    def _spread_over_racks(self, part: _Part) -> None:
        replicas = part.state.replicas
        used = Counter(self._racks[each] for each in replicas)
        old = max((each for each in replicas if used[self._racks[each]] > 1), key=self._held.__getitem__)
        for new in self._lightest if self._may_move(part) else ():
            if not used[self._racks[new]] and self._has_room(new, part):
                self._move(part, [new if each == old else each for each in replicas])
                return

    def _even_out(self, part: _Part) -> None:
        """Move a replica to a broker that holds at least two fewer, unless that costs it a rack."""
        for old, new in self._uneven_pairs(part.state.replicas) if self._may_move(part) else ():
            target = [new if each == old else each for each in part.state.replicas]
            keeps_racks = self._count_racks(target) >= self._count_racks(part.state.replicas)
            if keeps_racks and self._has_room(new, part):
                self._move(part, target)
                return

    def _uneven_pairs(self, replicas: Sequence[int]) -> Iterator[tuple[int, int]]:
        for old in sorted(replicas, key=self._held.__getitem__, reverse=True):
            for new in self._lightest:
                if self._held[old] - self._held[new] < 2:
                    break
                if new not in replicas:
                    yield old, new

    def _even_out_leaders(self, parts: Sequence[_Part]) -> None:
        for part in parts:
            target = list(part.state.replicas)
            able = (each for each in target if each in self._spare)
            least = min(able, key=self._led.__getitem__, default=target[0])
            if self._led[target[0]] - self._led[least] >= 2 and len(self._moves) < REORDERED_MAX:
                target.remove(least)
                self._move(part, [least, *target])

    def _may_move(self, part: _Part) -> bool:
        """A partition that refuses writes waits for no throttled move, which may take hours."""
        ahead = self._urgently_moving if part.refuses_writes else self._moving
        return ahead < MOVES_AT_ONCE and (part.topic.topic_id, part.number) not in self._moves

    def _count_move(self, part: _Part) -> None:
        self._moving += 1
        if part.refuses_writes:
            self._urgently_moving += 1

    def _has_room(self, broker: int, part: _Part) -> bool:
        if not (has_room := self._spare[broker] >= self._size_of(part)):
            self._obstacle = self._obstacle or f"broker {broker} has too little free space for {part}"
        return has_room

    def _size_of(self, part: _Part) -> int:
        room = None if part.state.leader is None else self._rooms.get(part.state.leader)
        return 0 if room is None else room.size_of(part.topic.topic_id, part.number)

    def _count_racks(self, brokers: Sequence[int]) -> int:
        return len({self._racks[each] for each in brokers})

    def _find_lightest(self) -> list[int]:
        """Return the brokers that hold the fewest replicas, some of each rack, if possible with space."""
        by_rack = defaultdict[str, list[int]](list)
        for each in sorted(self._spare, key=lambda it: (self._spare[it] < 0, self._held[it], it)):
            by_rack[self._racks[each]].append(each)
        some = (each for its in by_rack.values() for each in its[:CHOICES_MAX])
        return sorted(some, key=lambda it: (self._held[it], it))

    def _move(self, part: _Part, target: list[int]) -> None:
        state = part.state
        added = [each for each in target if each not in state.replicas]
        for each in added:
            self._spare[each] -= self._size_of(part)
        self._held.subtract(state.target)
        self._held.update(target)
        self._led[state.replicas[0]] -= 1
        self._led[target[0]] += 1
        if added and not state.adding:
            self._count_move(part)
        self._lightest = self._find_lightest() if added else self._lightest
        topic_id = part.topic.topic_id
        self._moves[topic_id, part.number] = Reassignment(
            topic_id, part.number, tuple(target), state.partition_epoch
        )

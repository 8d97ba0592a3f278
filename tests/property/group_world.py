"""A consumer group in a world where answers are slow, coordinators change and members are cut off.

The members do what the SDK does: they read only while their session is certainly alive, and confirm a
partition only after their last commit was answered. Their view, not the machine's, is what the judge goes
by, together with the naive model of commits: a dictionary of what a partition's position may be.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import NamedTuple

from millpond.wire.errors import MillpondError, NotLeader, UnknownMember
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.core.coordination import Coordinator, CoordinatorCall, load, slices
from millpond_broker.core.groups.events import Assigned, Released, Revoked
from millpond_broker.core.groups.machine import GroupMachine
from millpond_broker.core.groups.requests import (
    Assignment,
    Commit,
    Confirm,
    DeleteGroup,
    FetchPositions,
    Join,
    Leave,
    Rebalance,
    Resumption,
    Topic,
    Topics,
)
from millpond_broker.core.groups.sessions import Sessions
from millpond_broker.core.groups.state import Position

SESSION_MS = 10_000
STEP_MS = 500
QUIET_STEPS_MAX = 1500
"""Some members may be lost one after the other, each after 70 s in which it confirmed nothing."""
LEASE_MS = 3_000
"""For so long the coordinator before may still answer heartbeats."""


class Violation(Exception):
    """A promise was broken."""


class Sent(NamedTuple):
    """Whose request it was, and on which of the member's streams."""

    member: Member | None
    stream: int
    request: object


@dataclass(eq=False)
class Member:
    number: int
    stream: int = 0
    """0: none. Messages of an earlier stream are not heard."""
    told_on: int = 0
    """The stream on which its assignment was sent. Changes follow there, and none came before."""
    heard_on: int = 0
    """The stream on which it heard its assignment."""
    epoch: int = 0
    is_cut: bool = False
    is_away: bool = False
    is_stuck: bool = False
    """In one record: it confirms nothing until it is lost."""
    has_joined: bool = False
    """It had an assignment under its present name."""
    starts: int = 0
    alive_until_ms: int = 0
    reading: dict = field(default_factory=dict)
    """The next offset of each partition that it reads."""
    fetching: set = field(default_factory=set)
    """Partitions whose position it asked for."""
    revoked: dict = field(default_factory=dict)
    """The last positions of partitions that it has to confirm; None: nothing to commit."""
    inbox: deque = field(default_factory=deque)

    @property
    def name(self):
        return f"m{self.number}.{self.starts}"

    def forget(self):
        self.stream = self.epoch = 0
        self.is_stuck = self.has_joined = False
        self.reading, self.revoked, self.fetching = {}, {}, set()
        self.inbox.clear()


class World:
    def __init__(self, seed):
        self.draw = random.Random(seed)
        self.pace = self.draw.uniform(0.2, 0.9)
        """How often members get to do something."""
        self.now_ms = 0
        self.log = []
        self.ends = [0]
        """Of batches, which are kept or lost as a whole: from the high watermark on."""
        self.high_watermark = 0
        self.refuses = False
        self.members = [Member(number) for number in range(self.draw.randint(2, 5))]
        self.history = [Topics(1, {"t": Topic("t-1", 4), "u": Topic("u-1", 3)})]
        self.possible = {}
        """Positions that a partition may have: several after a commit whose outcome is unknown."""
        self.greatest = {}
        self.committed = []
        self.confirmed = []
        self.machine = GroupMachine()
        self.coordinator = Coordinator(self.machine, self._append, lambda: FEATURE_LEVEL)
        self.sessions = Sessions(self.machine.state, 0)

    @property
    def topics(self):
        return self.history[-1]

    def _append(self, records):
        if self.refuses and records:
            raise NotLeader(topic="__groups", partition=0)
        if records:
            self.log += records
            self.ends.append(len(self.log))
        return len(self.log)

    def _some_end(self):
        end = self.draw.choice(self.ends)
        self.ends = [other for other in self.ends if other >= end]
        return end

    # --- the coordinator ---------------------------------------------------------------------------------

    def ask(self, request, member=None):
        """False: the append was refused, so that nothing has happened."""
        sent = Sent(member, member.stream if member else 0, request)
        try:
            self.coordinator.serve([CoordinatorCall(sent, request)], self.now_ms)
        except NotLeader:
            return False
        return True

    def commit_log(self):
        """The high watermark moves, and answers leave."""
        self.high_watermark = self._some_end()
        for sent, whole, effects in self.coordinator.committed(self.high_watermark):
            reply = whole.positions if isinstance(whole, Resumption) else whole
            if isinstance(sent.request, Commit) and not isinstance(reply, MillpondError):
                self._judge_commit(sent.request, reply)
            if isinstance(sent.request, DeleteGroup) and reply is None:
                self.possible.clear()
                self.greatest.clear()
            if isinstance(sent.request, FetchPositions):
                self._judge_fetch(sent.request, reply)
            if sent.member is not None and sent.stream == sent.member.stream:
                sent.member.inbox.append((sent.request, reply))
                if isinstance(sent.request, Join):
                    sent.member.told_on = sent.stream
            for event in effects:
                for member in self.members:
                    if member.name == event.member and member.stream == member.told_on != 0:
                        member.inbox.append((event, None))

    def fail_over(self):
        """Another broker leads. Events that were not committed may be lost; streams end."""
        self.commit_log()
        for sent in self.coordinator.lost():
            if isinstance(sent.request, Commit):
                for partition, position in sent.request.positions.items():
                    self.possible.setdefault(partition, {None}).add(position.next_offset)
            if isinstance(sent.request, DeleteGroup):
                for positions in self.possible.values():
                    positions.add(None)
                self.greatest.clear()
        self.high_watermark = self._some_end()
        del self.log[self.high_watermark :]
        self.ends = [self.high_watermark]
        self.machine = GroupMachine()
        load(self.machine, self.log)
        if self.draw.random() < 0.5:
            self.log = [record for records in slices(self.machine) for record in records]
            self.high_watermark = len(self.log)
            self.ends = [self.high_watermark]
        self.coordinator = Coordinator(self.machine, self._append, lambda: FEATURE_LEVEL)
        before = self.sessions
        self.sessions = Sessions(self.machine.state, self.now_ms)
        for member in self.members:
            # The broker before has not noticed yet, and its own lease has not ended.
            if member.stream and not member.is_cut and self.draw.random() < 0.5:
                self._heartbeat(member, before, self.now_ms + LEASE_MS)
                member.is_cut = self.draw.random() < 0.2
            member.stream = 0
            member.inbox.clear()

    def tick(self):
        self.now_ms += STEP_MS
        for group, ended in self.sessions.tick(self.now_ms).items():
            self.ask(Leave(group, ended))
        for group in self.machine.unbalanced():
            self.ask(Rebalance(group, self.topics))
        if self.draw.random() < 0.1:  # a broker that has old metadata for a while
            self.ask(Rebalance("g", self.draw.choice(self.history)))

    def change_topics(self):
        by_name = dict(self.topics.by_name)
        name = self.draw.choice(list(by_name))
        topic_id, partitions = by_name[name]
        if self.draw.random() < 0.5:
            by_name[name] = Topic(topic_id, partitions + 1)
        else:
            by_name[name] = Topic(f"{name}-{self.topics.version + 1}", 3)
        self.history.append(Topics(self.topics.version + 1, by_name))
        self.ask(Rebalance("g", self.topics))

    # --- members -----------------------------------------------------------------------------------------

    def act(self, member):
        """What the SDK does between two records."""
        if member.is_cut:
            return
        if not member.stream:
            if not member.is_away:
                self._join(member)
            return
        self._heartbeat(member, self.sessions, self.now_ms)
        while member.inbox:
            self._hear(member, *member.inbox.popleft())
        missing = [partition for partition in member.fetching if partition not in member.reading]
        if missing and self.draw.random() < 0.5:
            self.ask(FetchPositions("g", missing), member)
        self._read(member)
        for partition, position in [] if member.is_stuck else list(member.revoked.items()):
            if position is None:
                self.confirmed.append(Confirm("g", member.name, member.epoch, [partition]))
                self.ask(self.confirmed[-1], member)
            else:
                self._commit(member, {partition: position})

    def leave(self, member):
        """It commits, and leaves."""
        member.is_away = True
        if member.stream and not member.is_cut:
            self._commit(member, member.reading)
            if self.ask(Leave("g", [member.name])):
                member.forget()

    def _join(self, member):
        member.stream = self.now_ms + 1
        member.fetching.clear()
        previous = ""
        if not member.has_joined:
            previous, member.starts = member.name, member.starts + 1
        request = Join(
            "g",
            member.name,
            ("t", "u"),
            is_returning=member.has_joined,
            previous=previous,
            session_ms=SESSION_MS,
        )
        if not self.ask(request, member):
            member.stream = 0

    def _heartbeat(self, member, sessions, answered_at_ms):
        try:
            is_answered = sessions.renew("g", member.name, self.now_ms)
        except UnknownMember:
            if member.heard_on == member.stream:  # or its join is still under way
                member.forget()
            return
        if is_answered:
            member.alive_until_ms = max(member.alive_until_ms, answered_at_ms + SESSION_MS)

    def _hear(self, member, said, reply):
        match said:
            case Join() if isinstance(reply, Assignment):
                member.heard_on = member.stream
                member.has_joined, member.epoch = True, reply.epoch
                held = set(reply.partitions)
                member.reading = {of: at for of, at in member.reading.items() if of in held}
                member.revoked = {of: at for of, at in member.revoked.items() if of in held}
                member.fetching = held - set(reply.revoked) - set(member.reading) - set(member.revoked)
                self._stop(member, reply.revoked)
            case Join():
                assert isinstance(reply, UnknownMember), reply
                member.forget()
            case Assigned():
                member.epoch = said.epoch
                partitions = {(said.topic_id, number) for number in said.partitions}
                member.fetching |= partitions
                for partition in partitions:
                    member.revoked.pop(partition, None)
            case Revoked():
                member.epoch = said.epoch
                self._stop(member, [(said.topic_id, number) for number in said.partitions])
            case Released():
                for number in said.partitions:
                    for known in (member.reading, member.revoked):
                        known.pop((said.topic_id, number), None)
                    member.fetching.discard((said.topic_id, number))
            case FetchPositions():
                for partition in said.partitions:
                    if partition in member.fetching:
                        member.fetching.discard(partition)
                        position = reply.get(partition)
                        member.reading[partition] = position.next_offset if position else 0
            case Confirm():
                for partition in said.partitions:
                    member.revoked.pop(partition, None)
            case Commit():
                if not isinstance(reply, MillpondError):
                    self._note_commit(member, said.positions)

    def _note_commit(self, member, positions):
        for partition, position in positions.items():
            if member.revoked.get(partition) == position.next_offset:
                member.revoked[partition] = None

    def _stop(self, member, partitions):
        for partition in partitions:
            member.fetching.discard(partition)
            member.revoked.setdefault(partition, member.reading.pop(partition, None))

    def _read(self, member):
        if member.alive_until_ms <= self.now_ms:
            return
        for partition in member.reading:
            for other in self.members:
                if other is not member and partition in other.reading and other.alive_until_ms > self.now_ms:
                    raise Violation(f"{member.name} and {other.name} read {partition} at once")
            member.reading[partition] += self.draw.randint(0, 3)
        if member.reading and self.draw.random() < 0.2:
            self._commit(member, member.reading)

    def _commit(self, member, positions):
        request = Commit(
            "g",
            member.name,
            member.epoch,
            {of: Position(next_offset) for of, next_offset in positions.items()},
        )
        self.committed.append(request)
        self.ask(request, member)

    def deliver_late(self):
        """Requests of members arrive once more, maybe much later: those that must not count any more."""
        if self.confirmed and self.draw.random() < 0.5:
            self.ask(self.draw.choice(self.confirmed[-20:]))
        group = self.machine.state.groups.get("g")
        if self.committed and group is not None:
            request = self.draw.choice(self.committed[-200:])
            lost = {}
            for partition, position in request.positions.items():
                holding = group.held.get(partition)
                if not holding or holding.member != request.member or holding.since_epoch > request.epoch:
                    lost[partition] = position
            self.ask(request._replace(positions=lost))

    # --- the judge ---------------------------------------------------------------------------------------

    def _judge_commit(self, request, refused):
        for partition, position in request.positions.items():
            if partition in refused:
                continue
            if position.next_offset < self.greatest.get(partition, 0):
                raise Violation(f"the position of {partition} went back by a late commit")
            self.greatest[partition] = position.next_offset
            self.possible[partition] = {position.next_offset}

    def _judge_fetch(self, request, positions):
        for partition in request.partitions:
            found = positions.get(partition)
            next_offset = found.next_offset if found else None
            is_deleted = partition[0] not in self.topics.by_id
            possible = self.possible.get(partition, {None})
            _, first_partitions = self.history[0].by_id.get(partition[0], ("", 0))
            if None in possible and partition[1] >= first_partitions:
                possible = possible | {0}  # a group begins at the start of a new partition (rule G10)
            if next_offset not in possible and not is_deleted:
                raise Violation(f"the position of {partition} is {next_offset}, which was not committed")
            self.possible[partition] = {next_offset}

    def unsettled(self):
        """What keeps the group from its end: each partition has one reader, and loads are even."""
        readers = Counter(partition for member in self.members for partition in member.reading)
        wanted = Counter(
            (of, number) for of, (_, count) in self.topics.by_id.items() for number in range(count)
        )
        if readers != wanted:
            return f"{wanted - readers} have no reader, {readers - wanted} too many"
        loads = [len(member.reading) for member in self.members]
        return f"members read {loads} partitions" if max(loads) - min(loads) > 1 else None

    def judge_loads(self):
        for records in ([self.log], slices(self.machine)):
            loaded = GroupMachine()
            for some in records:
                load(loaded, some)
            if loaded.state.groups != self.machine.state.groups:
                raise Violation("a load makes another state")


def run(seed, steps=200):
    """A life of a group: faults first, then quiet."""
    world = World(seed)
    for _ in range(steps):
        _inject_faults(world, world.draw)
        _step(world)
    world.judge_loads()
    world.refuses = False
    for member in world.members:
        member.is_cut = member.is_away = False
    for _ in range(QUIET_STEPS_MAX):
        _step(world)
        if world.unsettled() is None:
            return world
    raise Violation(f"the group does not settle: {world.unsettled()}")


def _inject_faults(world, draw):
    if draw.random() < (0.2 if world.refuses else 0.03):
        world.refuses = not world.refuses  # the disk is full, or too few replicas are in sync
    if draw.random() < 0.03:
        world.fail_over()
    if draw.random() < 0.02:
        world.change_topics()
    member = draw.choice(world.members)
    match draw.random():
        case chance if chance < 0.03:
            member.is_cut = True
        case chance if chance < 0.12:
            member.is_cut = member.is_away = False
        case chance if chance < 0.14:
            world.leave(member)
        case chance if chance < 0.15:
            member.is_stuck = True
        case chance if chance < 0.17:
            world.ask(DeleteGroup("g"))  # refused while it has members


def _step(world):
    world.tick()
    for member in world.draw.sample(world.members, len(world.members)):
        if world.draw.random() < world.pace:
            world.act(member)
    world.deliver_late()
    world.commit_log()

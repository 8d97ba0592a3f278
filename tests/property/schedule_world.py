"""Scheduled messages in a world of faults: a log that is trimmed and loaded again, and a topic that takes
batches once. The judge has a plain list of what was scheduled.
"""

from __future__ import annotations

from random import Random
from typing import NamedTuple

from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.core.coordination import Coordinator, CoordinatorCall
from millpond_broker.core.schedules.due_index import due_ms_of
from millpond_broker.core.schedules.events import Opened
from millpond_broker.core.schedules.machine import Produce, Remove, Schedule, ScheduleMachine
from millpond_broker.core.schedules.messages import Message, decode_message

TOPICS = (b"a" * 16, b"b" * 16)
BEGIN_MS = 1_800_000_000_000


class Violation(Exception):
    """What must never happen has happened."""


class Known(NamedTuple):
    """What the judge knows of a message: its number, and its value, which no other has."""

    number: int
    message: Message


class World:
    """One seed. `machine` is the leader's."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now_ms = BEGIN_MS
        self.log: dict[int, bytes] = {}
        self.log_start = self.log_end = 0
        self.waiting: dict[int, Known] = {}
        self.produced: dict[bytes, int] = {}
        self.seen: set[tuple[int, int, str, int]] = set()
        self.producer_id = self.sequence = self.count = self.loads = self.trims = 0
        self.load()

    # --- the host -------------------------------------------------------------------------------------

    def load(self) -> None:
        """Another broker leads."""
        self.loads += 1
        self.producer_id, self.sequence = self.loads, 0
        self.machine = ScheduleMachine()
        self.machine.next_offset = self.log_start
        self.machine.load([self.log[offset] for offset in range(self.log_start, self.log_end)])
        self.coordinator = Coordinator(self.machine, self.append, lambda: FEATURE_LEVEL)

    def append(self, events) -> int:
        for data in events:
            self.log[self.log_end] = data
            self.log_end += 1
        self.machine.next_offset = self.log_end - len(events)
        return self.log_end

    def ask(self, request):
        self.coordinator.serve([CoordinatorCall(None, request)], self.now_ms)
        return self.coordinator.committed(self.log_end)[-1].reply

    def read(self, offsets):
        return {offset: self.log[offset] for offset in offsets}

    # --- what happens ---------------------------------------------------------------------------------

    def schedule(self) -> None:
        messages = []
        for _ in range(self.random.randint(1, 4)):
            self.count += 1
            chosen = self.random.choice(("", "", "x", "y"))
            value = b"%d," % self.count * self.random.randint(1, 20)
            due_ms = self.now_ms + self.random.choice((0, 5, 50, 500, 5000))
            messages.append(Message(due_ms, self.random.choice(TOPICS), value, id=chosen))
        before = dict(self.waiting)
        replaced = self.ask(Schedule(messages))
        for number, message in enumerate(messages, self.log_end - len(messages)):
            same = [
                known.number
                for known in self.waiting.values()
                if message.id and (known.message.topic_id, known.message.id) == (message.topic_id, message.id)
            ]
            if replaced[number - self.log_end] != bool(same):
                raise Violation(f"{number} has replaced {same}, and says otherwise: {before}")
            for old in same:
                del self.waiting[old]
            self.waiting[number] = Known(number, message)

    def cancel(self) -> None:
        if not self.waiting:
            return
        known = self.random.choice(list(self.waiting.values()))
        message = known.message
        if message.id:
            entry = self.machine.find_by_id(message.topic_id, message.id)
        else:
            entry = self.machine.find_by_number(message.topic_id, message.due_ms, known.number)
        if entry is None or entry.number != known.number:
            raise Violation(f"{known} is lost: found {entry}")
        if self.ask(Remove([entry], [len(self.log[entry.offset])])) != 1:
            raise Violation(f"{known} was not removed")
        del self.waiting[known.number]

    def pass_time(self) -> None:
        self.now_ms += self.random.choice((1, 10, 100, 1000))

    def choose(self) -> None:
        """Open batches, for the targets that have none."""
        while self.machine.pending.mark_due(self.now_ms, 7):
            pass
        busy = {self.machine.target_number(place) for place in self.machine.batches}
        for target in self.machine.pending.targets():
            entries = [] if target in busy else self.machine.pending.due(target, self.random.randint(1, 5))
            if not entries:
                continue
            topic_id = self.machine.targets[target].topic_id.hex()
            numbers = tuple(entry.number for entry in entries)
            sizes = tuple(len(self.log[entry.offset]) for entry in entries)
            dues = tuple(due_ms_of(entry.when) for entry in entries)
            opened = Opened(
                topic_id, 2, dues, numbers, sizes, topic_id, 0, self.producer_id, self.sequence, self.now_ms
            )
            self.sequence += len(entries)
            self.ask(Produce(opened=[opened]))
            for number in numbers:
                if self.waiting.pop(number, None) is None:
                    raise Violation(f"{number} is produced, though it was produced or cancelled before")

    def set_aside(self) -> None:
        """A target does not take its next message, or takes again what it has refused."""
        pending = self.machine.pending
        for target in pending.targets():
            if self.random.random() < 0.5:
                pending.retry_set_aside(target)
            for entry in pending.due(target, 1):
                pending.set_aside(entry)
                if not pending.is_set_aside(entry) or entry in pending.due(target, 100):
                    raise Violation(f"{entry} holds up others")

    def send(self) -> None:
        """Send what is open, and maybe learn that it is there."""
        for place, batch in list(self.machine.batches.items()):
            opened = batch.opened
            if not self.log.keys() >= set(batch.offsets.values()) or len(batch.offsets) < len(opened.numbers):
                raise Violation(f"messages of {opened} are lost")
            values = [decode_message(self.log[batch.offsets[number]]).value for number in opened.numbers]
            name = (opened.producer_id, opened.sequence, opened.produced_to, opened.partition)
            if name not in self.seen:
                self.seen.add(name)
                for due_ms, value in zip(opened.due_ms, values, strict=True):
                    if value in self.produced:
                        raise Violation(f"{value} was produced twice")
                    if due_ms > self.now_ms:
                        raise Violation(f"{value} was produced early")
                    self.produced[value] = self.now_ms
            if self.random.random() < 0.7:
                self.ask(Produce(closed=[place]))

    def trim(self) -> None:
        """Write the first part of the log again, and remove it."""
        self.trims += 1
        end = min(self.log_end, self.log_start + self.random.randint(1, 30))
        values = [self.log[offset] for offset in range(self.log_start, end)]
        self.ask(self.machine.rewrite_of_live_records(self.log_start, values, self.read))
        for offset in range(self.log_start, end):
            del self.log[offset]
        self.log_start = end

    # --- the judge ------------------------------------------------------------------------------------

    def check(self) -> None:
        pending = self.machine.pending
        if len(pending) != len(self.waiting):
            raise Violation(f"{len(pending)} messages are pending, not {len(self.waiting)}")
        size = 0
        for number, (_, message) in self.waiting.items():
            entry = self.machine.find_by_number(message.topic_id, message.due_ms, number)
            if entry is None:
                raise Violation(f"{number} is lost")
            data = self.log.get(entry.offset)
            if data is None or decode_message(data)[:3] != message[:3]:
                raise Violation(f"the bytes of {number} are not at {entry.offset}")
            size += len(data)
        if sum(pending.counts.values()) != len(pending):
            raise Violation(f"{pending.counts} messages are pending by target, not {len(pending)}")
        if size != self.machine.live_bytes:
            raise Violation(f"{size} bytes are needed, not {self.machine.live_bytes}")


def run(seed: int, steps: int = 120) -> World:
    """Raises Violation."""
    world = World(seed)
    actions = (
        *(world.schedule,) * 3,
        world.cancel,
        *(world.pass_time, world.choose, world.send) * 2,
        world.set_aside,
        world.trim,
        world.load,
    )
    for _ in range(steps):
        world.random.choice(actions)()
        world.check()
    world.now_ms += 10_000
    while world.waiting or world.machine.batches:
        for target in world.machine.pending.targets():
            world.machine.pending.retry_set_aside(target)
        world.choose()
        world.send()
        world.check()
    return world

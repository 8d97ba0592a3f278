"""The one model of the mixed world: what every log has had, and what every program has done and been told.

Logs are kept whole here, also where retention, compaction or a deletion has taken their records from the
brokers. Programs say what they are about to write, and what they were given. Each write has a value that no
other has, by which it is found in the logs. `judge` says whether all this fits together.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final, NamedTuple

from millpond.wire.errors import MillpondError, Outcome
from millpond.wire.records.record import NO_HEADERS, Headers
from tests.sim.cluster.world import Anomaly

EXPIRING: Final = (b"x0", b"x1", b"x2")
"""The keys that only lazy tables write. They expire, and are deleted again and again."""


class Told(enum.Enum):
    """What a program knows of a write or of a transaction."""

    DONE = "done"
    NOT_DONE = "not done"
    UNKNOWN = "unknown"

    @classmethod
    def by(cls, error: MillpondError) -> Told:
        """What this error says."""
        return cls.NOT_DONE if error.outcome is Outcome.NOT_WRITTEN else cls.UNKNOWN


@dataclass(eq=False)
class Act:
    """What a program wants to count as a whole: a transaction, or one write outside of any."""

    name: str
    is_transaction: bool
    told: Told = Told.UNKNOWN
    told_at: float = inf
    """When the program heard of it, or died."""
    ending_at: float = inf
    """When its block was left."""
    writes: list[Write] = field(default_factory=list)
    features: set[str] = field(default_factory=set)
    is_torn: bool = False
    """Whether it is a transaction of which a log has lost a record or a marker."""
    counted: bool | None = None
    """Whether a lost marker had committed it."""

    def __repr__(self) -> str:
        return f"<{self.name}: told {self.told.value}>"

    @property
    def marks(self) -> set[bool]:
        """What markers say of it: whether it is committed."""
        parts = (entry.part for write in self.writes for entry in write.entries)
        return {part.is_committed for part in parts if part is not None and part.is_committed is not None}

    @property
    def counts(self) -> bool | None:
        """Whether it has taken effect. None: nobody can say."""
        if self.counted:
            return True
        marks = self.marks
        if True in marks or (marks and not self.is_torn):
            return True in marks
        return None if self.told is Told.UNKNOWN else self.told is Told.DONE


@dataclass(eq=False)
class Write:
    """A record that a program has sent or scheduled, to the topic that had this name."""

    name: bytes
    topic: str
    act: Act
    at: float
    is_scheduled: bool = False
    topic_id: bytes | None = None
    """Of a scheduled one: the topic that its client knew by that name all the while, if there is one."""
    table_key: bytes | None = None
    """Of a change of a table in a transaction. Only the last one of each key need be written."""
    cancelled: Told = Told.NOT_DONE
    recurs_until: float = 0.0
    """Of a schedule, which has an entry for each run: when its program began to cancel it."""
    entries: list[Entry] = field(default_factory=list)
    """Where it is in logs, but for copies that were restored."""
    is_lost: bool = False
    """Whether a log has lost it after it was committed there."""

    def __repr__(self) -> str:
        return f"<{self.name.decode()} to {self.topic} of {self.act}>"


@dataclass(eq=False)
class Part:
    """What a transaction has in one log."""

    first_offset: int
    is_committed: bool | None = None
    name: tuple[int, int] = (0, 0)
    """Its producer id and epoch."""
    marker_offset: int = -1


@dataclass(eq=False)
class Entry:
    """A record below the high watermark of a log."""

    log: Log
    offset: int
    key: bytes
    value: bytes | None
    write: Write
    part: Part | None
    at: float
    timestamp: int = 0
    stored_at: float = 0.0
    """As `at`, but for a restored copy the time of the restore, from which its ttl counts (rule K5)."""
    origin: Entry | None = None
    """That of which it is a restored copy."""
    headers: Headers = NO_HEADERS
    batch: bytes = b""
    """The stored batch that it is in."""
    leader_epoch: int = -1
    lost_at: float = inf
    has_returned: bool = False
    """Whether it was lost, and a later election has brought it back. It is owed to nobody."""

    def __repr__(self) -> str:
        return f"<{self.log}@{self.offset} {self.key.decode()}: {self.write}>"

    @property
    def is_lost(self) -> bool:
        return self.lost_at < inf

    @property
    def is_visible(self) -> bool:
        """Whether readers may have it."""
        return self.part is None or self.part.is_committed is True

    def lineage(self) -> Iterator[Entry]:
        """It, and all that it is a copy of."""
        entry: Entry | None = self
        while entry is not None:
            yield entry
            entry = entry.origin


@dataclass(eq=False)
class Log:
    """A partition. `start`: the furthest that any leader's log has begun."""

    topic: Topic
    number: int
    start: int = 0
    end: int = 0
    entries: dict[int, Entry] = field(default_factory=dict)
    by_key: dict[bytes, list[Entry]] = field(default_factory=dict)
    open: dict[tuple[int, int], Part] = field(default_factory=dict)
    """By producer id and epoch."""
    lost: list[Entry] = field(default_factory=list)
    """What was committed and then lost. It is no longer in the other fields."""
    was_cut: bool = False
    """Whether it has lost anything that was committed, be it only a marker."""
    restored_to: float = inf
    """Where a loss has cut what a restore had written."""
    asked_trim: int = 0
    """The furthest that an operator has asked to trim it."""
    trimmed_starts: set[int] = field(default_factory=set)
    """The starts that it got while its leader knew of a recorded trim up to there (rule G11)."""

    def __repr__(self) -> str:
        return f"{self.topic}-{self.number}"

    def after(self, entry: Entry) -> list[Entry]:
        """The later records with its key, unless they are known to be aborted."""
        return [
            later
            for later in self.by_key[entry.key]
            if later.offset > entry.offset and (later.part is None or later.part.is_committed is not False)
        ]

    def lost_after(self, entry: Entry) -> list[Entry]:
        """The records with its key that came after it, and were lost."""
        same = (each for each in self.lost if each.key == entry.key)
        return [each for each in same if each.offset > entry.offset and each.lost_at > entry.stored_at]

    def lose_from(self, offset: int, now: float) -> list[Entry]:
        """Forget the records and markers from this offset on. Return the records."""
        self.was_cut = True
        for entry in self.entries.values():
            part = entry.part
            if part is not None and (entry.offset >= offset or part.marker_offset >= offset):
                entry.write.act.is_torn = True
                entry.write.act.counted = entry.write.act.counted or part.is_committed
        lost = [entry for entry in self.entries.values() if entry.offset >= offset]
        for entry in lost:
            del self.entries[entry.offset]
            self.by_key[entry.key].remove(entry)
            if entry in entry.write.entries:
                entry.write.entries.remove(entry)
            self.add_lost(entry, now)
        self.open = {name: part for name, part in self.open.items() if part.first_offset < offset}
        for part in {entry.part: None for entry in self.entries.values() if entry.part is not None}:
            if part.marker_offset >= offset:
                part.is_committed, part.marker_offset = None, -1
                self.open[part.name] = part
        self.start, self.end = min(self.start, offset), min(self.end, offset)
        return lost

    def add_lost(self, entry: Entry, now: float) -> None:
        """Note a record that readers may have got, and that the log does not have."""
        entry.lost_at, entry.write.is_lost = now, True
        entry.write.act.is_torn |= entry.part is not None
        self.by_key.setdefault(entry.key, [])
        self.lost.append(entry)


@dataclass(eq=False)
class Topic:
    """A topic, from its making to its deletion. Another one may have its name later."""

    id: bytes
    name: str
    made_at: float
    deleted_at: float = inf
    image: Any = None
    """As the metadata have it, or had it last."""
    logs: list[Log] = field(default_factory=list)
    restored_from: Backup | None = None
    features: set[str] = field(default_factory=set)
    """Those that have had an effect on it."""
    owner: Topic | None = None
    """The topic of which it holds a priority."""

    def __repr__(self) -> str:
        return f"{self.name}.{self.id.hex()[:4]}"

    @property
    def main(self) -> Topic:
        """The topic that readers and workers name to get its records."""
        return self.owner or self

    @property
    def is_deleted(self) -> bool:
        return self.deleted_at < inf

    @property
    def is_compacted(self) -> bool:
        return bool(self.image.config.cleanup_policy != "delete")

    @property
    def forgets_deletions(self) -> bool:
        """Whether a reader may miss that a key was deleted."""
        return (
            self.is_compacted and not self.image.config.delete_retention_ms and "growth" not in self.features
        )


class Backup(NamedTuple):
    """What a snapshot has of a topic."""

    snapshot: str
    topic: Topic
    began_at: float
    entries: dict[tuple[int, int], Entry]
    """By partition and offset."""
    ends: tuple[int, ...]


@dataclass(eq=False)
class Subscription:
    """A consumer group, or the workers of a queue: together they are to do every record of their topics."""

    name: str
    topics: tuple[str, ...]
    is_queue: bool
    is_transactional: bool
    starts_at_end: bool = False
    hears_of_gaps: bool = False
    passes_trims: bool = False
    """Whether it does not hear of the gaps that an operator has made."""
    began_at: float = inf
    """From when on the cluster is known to have stored where it began."""
    done: dict[Entry, list[Act]] = field(default_factory=dict)
    gaps: list[tuple[Log, range]] = field(default_factory=list)
    """The offsets that it was told it has missed."""
    refused: set[Entry] = field(default_factory=set)
    """The messages that a worker has made dead letters."""
    rejected_key: bytes | None = None
    """The key of the records that the queue's filter rejects."""

    @property
    def feature(self) -> str:
        return "queues" if self.is_queue else "groups"


@dataclass(eq=False)
class KeyCall:
    """A read, a wait or a write of a lazy table. `topic` is None unless it is certain which one was asked."""

    who: str
    key: bytes
    topic: Topic | None
    began_at: float
    ended_at: float = inf
    named: int | None = None
    """The version of its condition, or the one whose end it waits for."""
    write: Write | None = None
    deletes: bool = False
    ttl: float | None = None
    written: int = 0
    """The version that its write has got."""
    shown: Any = None
    """The entry that it has got, perhaps in a conflict. An absent key has one with the version 0."""
    has_waited: bool = False
    """Whether it has waited until its time was up, in a program that nothing has held up."""

    def __repr__(self) -> str:
        shown = "" if self.shown is None else f", shown version {self.shown.version}"
        return f"<{self.who} for {self.key.decode()} from {self.began_at:.3f} to {self.ended_at:.3f}{shown}>"


class Model:
    """The history of every log, and what every program did and was told."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self.topics: dict[bytes, Topic] = {}
        self.acts: list[Act] = []
        self.refusals_in_order = Counter[tuple[str, object]]()
        """By group and write: how often the worker of an ordered queue has refused it."""
        self.writes: dict[bytes, Write] = {}
        self.subscriptions: list[Subscription] = []
        self.key_calls: list[KeyCall] = []
        self.given: dict[Entry, str] = {}
        """Whatever a reader was given, with one who was."""
        self.owed_until = inf
        """Subscriptions end at some time. A write whose outcome was unknown may come later."""
        self.letters_lost_at = -inf
        """When a topic of dead letters last lost records."""
        self.restoring: dict[str, Backup] = {}
        """What a topic of this name comes from, if a restore makes it."""

    def living(self, name: str | None = None) -> list[Topic]:
        """The topics that exist, or that of this name."""
        return [each for each in self.topics.values() if not each.is_deleted and name in (None, each.name)]

    def with_priorities(self, topic: Topic) -> list[Topic]:
        """The existing topics that a reader of this one gets."""
        return [each for each in self.living() if topic in (each, each.owner)]

    def act(self, who: str, *, is_transaction: bool = False) -> Act:
        """A program begins one."""
        self.acts.append(Act(f"{who}/{len(self.acts)}", is_transaction))
        return self.acts[-1]

    def tell(self, act: Act, told: Told) -> None:
        """That is all that its program will know."""
        act.told, act.told_at = told, self.now()

    def write(
        self, act: Act, topic: str, *, deletes: bytes | None = None, is_scheduled: bool = False
    ) -> Write:
        """A program is about to write. The name of the result is its value, unless it `deletes` a key, which
        happens to each key once at most.
        """
        name = f"{act.name}.{len(act.writes)}".encode() if deletes is None else name_of(deletes, None)
        assert name not in self.writes, "each has a name of its own"
        write = self.writes[name] = Write(name, topic, act, self.now(), is_scheduled)
        act.writes.append(write)
        return write

    def entry(self, who: str, topic_id: bytes | None, record: Any) -> Entry:
        """A reader was given this record, of the topic with this id if that is known. Raises Anomaly."""
        entry = self.find(who, topic_id, record)
        self.given[entry] = who
        return entry

    def find(self, who: str, topic_id: bytes | None, record: Any) -> Entry:
        """As `entry`, for one who may also have what is not committed."""
        for topic in reversed(self.topics.values()):
            if topic.name == record.topic and topic_id in (None, topic.id):
                logs = topic.logs[record.partition : record.partition + 1]
                for entry in (logs[0].entries.get(record.offset), *logs[0].lost) if logs else ():
                    is_there = entry is not None and entry.offset == record.offset
                    if is_there and entry.write.name == name_of(record.key, record.value):
                        return entry
        raise Anomaly("phantom-read", f"{who} was given {record}, which no log has there")

    def did(self, subscription: Subscription, entry: Entry, act: Act) -> None:
        """A member has done a record, if that act counts."""
        subscription.done.setdefault(entry, []).append(act)
        act.features.add(subscription.feature)
        entry.log.topic.features |= {subscription.feature, *(["transactions"] if act.is_transaction else [])}


def name_of(key: bytes, value: bytes | None) -> bytes:
    """That of the write which a record is. Values are padded with spaces, so that segments fill."""
    return b"no " + key if value is None else bytes(value).rstrip()

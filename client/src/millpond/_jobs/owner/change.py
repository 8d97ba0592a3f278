"""A change of one partition's keys, which is stored in one batch or not at all.

The handlers of commands read and write only through a `Change`. `_jobs.host` and
`tasks.backends._memory_owner` make one for a `Partition`, and append its `writes`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple, Protocol, TypeAlias

from millpond.wire.job_index import JobIndex
from millpond.wire.jobs import Mark
from millpond.wire.needs import Need

if TYPE_CHECKING:  # an embedded queue imports this module, and has no other use for msgspec
    from millpond._jobs.call import TaskCall
    from millpond._jobs.owner.effects import Effect
    from millpond._jobs.status import Status

Right: TypeAlias = Literal["start", "send", "consume", "administer"]
"""What a command does to a job's queue. `start` is a `send` for which the queue has to exist now."""

Rights: TypeAlias = Callable[[Right, "TaskCall"], None]
"""Raises Forbidden unless the sender of a command has a right, and UnknownTopic."""


class Cold(Exception):
    """Reading the record with this version would wait for the disk (rule 70). Whoever has made the change
    loads that part of the log, and decides the command again.
    """

    def __init__(self, version: int, size_bytes: int = 1) -> None:
        """`size_bytes`: how much of the log is wanted from there on."""
        self.version = version
        self.size_bytes = size_bytes


class KeyValue(NamedTuple):
    """The value of a key. Unless it `is_protected`, any client may have written it."""

    value: bytes
    is_protected: bool
    version: int = 0
    """The version of the key, or 0 if the current change has written it."""


class LogSlice(NamedTuple):
    """The current records of jobs in a slice of the log, each as its version and its value."""

    records: list[tuple[int, bytes]]
    end: int
    """The last version of the slice."""
    is_last: bool


class Write(NamedTuple):
    """The new value of a key; None deletes it."""

    key: str
    value: bytes | None
    ttl_ms: int | None = None
    mark: Mark | None = None
    status: Status | None = None
    """For the record of a job: what `value` has, so that nobody decodes what was just encoded."""
    effects: Sequence[Effect] = ()
    """What follows from that status. The owner begins it after the commit."""


class Partition(Protocol):
    """The keys of one partition, as of the end of its log. Nothing else changes them during a `Change`."""

    @property
    def index(self) -> JobIndex: ...

    @property
    def home(self) -> str:
        """Tells this state topic from a restored copy of it."""

    def value_bytes_max(self) -> int:
        """How large arguments, signals and messages may be."""

    def read(self, key: str) -> KeyValue | None:
        """Return a key's value, or None if it has none. Raises Cold."""

    def has(self, key: str) -> bool: ...

    def key_at(self, version: int) -> str | None:
        """Return the key of a current record. Raises Cold."""

    def jobs_after(self, version: int) -> LogSlice:
        """Read the next slice of the log, which takes a millisecond or two. Raises Cold."""

    def is_local(self, key: str) -> bool:
        """Whether commands for this key belong to this partition."""

    def may_reject(self, call: TaskCall) -> bool:
        """Whether its lane may reject a new job's message, so that its caller has to wait (rule J3)."""

    def check_room(self, share: float = 1.0) -> None:
        """Raise TooManyKeys if the partition has this share of the keys that it may have."""

    def check_space(self, size_bytes: int, need: Need) -> None:
        """Raise StorageFull if the disk has no room for such a write (rule 73)."""


def allow_all(_right: Right, _call: TaskCall) -> None:
    """The rights of an owner, and of every caller where there is no security."""


class Change:
    """Collects the writes of several commands. Reads see those writes. `roll_back` takes back the writes of a
    command that has raised.
    """

    def __init__(self, partition: Partition, now_ms: int, new_id: Callable[[], str]) -> None:
        self.partition = partition
        self.now_ms = now_ms
        self.new_id = new_id
        self.value_bytes_max = partition.value_bytes_max()
        self.require: Rights = allow_all
        """The rights of the command that is being decided."""
        self.written: dict[str, Write] = {}
        self.loaded: dict[str, Status | None] = {}
        """The statuses that were read from the partition, by their keys."""
        self.savepoint = 0
        """Marks the writes so far, for `roll_back` and `keys_since`. It grows with each write."""
        self.size_bytes = 0
        """About how much was read and written, which bounds a batch and the time to decide it."""
        self.tokens: dict[str, str] = {}
        """The tokens that were made, by the key of their job. No earlier leader can have produced them."""
        self._forced_tombstones: set[str] = set()
        """The keys that get a tombstone even if they are absent."""
        self._undo: list[tuple[str, Write | None]] = []
        """For each write in order: its key, and the write of this change that it has replaced."""

    def read(self, key: str) -> KeyValue | None:
        write = self.written.get(key)
        if write is None:
            record = self.partition.read(key)
            if record is not None:
                self.size_bytes += len(record.value)
            return record
        if write.value is None:
            return None
        is_protected = write.mark is not None and write.mark.is_protected
        return KeyValue(write.value, is_protected)

    def value(self, key: str) -> bytes | None:
        record = self.read(key)
        return None if record is None else record.value

    def has(self, key: str) -> bool:
        write = self.written.get(key)
        if write is None:
            return self.partition.has(key)
        return write.value is not None

    def write(
        self, key: str, value: bytes | None, ttl_ms: int | None = None, mark: Mark | None = None
    ) -> None:
        self.add(Write(key, value, ttl_ms, mark))

    def add(self, write: Write) -> None:
        key = write.key
        self._undo.append((key, self.written.get(key)))
        self.savepoint += 1
        self.written[key] = write
        self.size_bytes += len(key) + len(write.value or b"")

    def delete(self, key: str) -> None:
        if self.has(key):
            self.write(key, None)

    def write_tombstone(self, key: str) -> None:
        """As `delete`, even if the key is absent."""
        self._forced_tombstones.add(key)
        self.write(key, None)

    def keys_since(self, savepoint: int) -> list[str]:
        """Return the keys that were written since a savepoint, each once."""
        return list(dict(self._undo[savepoint:]))

    def roll_back(self, savepoint: int) -> None:
        """Take back the writes since a savepoint."""
        while self.savepoint > savepoint:
            self.savepoint -= 1
            key, before = self._undo.pop()
            if before is None:
                del self.written[key]
            else:
                self.written[key] = before

    def writes(self) -> list[Write]:
        """Return what is to be stored. A key that has come and gone within the change needs no record."""
        return [
            write
            for write in self.written.values()
            if write.value is not None
            or write.key in self._forced_tombstones
            or self.partition.has(write.key)
        ]

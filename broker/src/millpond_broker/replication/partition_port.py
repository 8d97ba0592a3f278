"""What a partition is asked for, what it tells, and what it needs from its broker."""

from __future__ import annotations

import asyncio
import enum
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from millpond.wire.errors import MillpondError
from millpond_broker.core.replication.isr import WantedIsr
from millpond_broker.core.storage.batch_changes import AS_SENT, BatchSettings
from millpond_broker.core.storage.batch_checks import AdmissionLimits

if TYPE_CHECKING:
    from millpond_broker.replication.partition import Partition

Key = tuple[bytes, int]
"""A topic id and a partition number."""


class AckReceiver(Protocol):
    """Receives the acknowledgement of a batch."""

    def settle(self, error: MillpondError | None) -> None:
        """The batch has reached the state that its acks ask for, or this will never be known. Called once."""


class WaitingCaller:
    """Implements `AckReceiver` for a caller that waits for replicas: to trim their logs, say."""

    def __init__(self, done: asyncio.Future[None]) -> None:
        self.done = done

    def settle(self, error: MillpondError | None) -> None:
        if self.done.done():
            return
        if error is None:
            self.done.set_result(None)
        else:
            self.done.set_exception(error)


class Watcher(Protocol):
    """Waits for records above the current high watermark."""

    def wake(self) -> None:
        """There are new records, or the leadership has ended. Called once for each `watch`."""


class Appended(NamedTuple):
    """The position of a batch. `settled` means that it needs no further acknowledgement."""

    base_offset: int
    records: int
    is_duplicate: bool
    settled: bool
    append_time: int | None = None
    """The time that its records have got (ms), if the topic gives them one."""


class Bounds(NamedTuple):
    """The offsets at which a partition begins and ends. Ends are exclusive."""

    log_start: int
    high_watermark: int
    log_end: int


@dataclass(frozen=True, kw_only=True)
class PartitionOptions:
    """Settings of the broker and of the partition's topic."""

    limits: AdmissionLimits
    record_bytes_max: int
    waits_for_sync: bool
    flush_interval_ms: int
    batches: BatchSettings = AS_SENT
    catch_up_rate: int | None = None
    """Bytes a second, to each replica that is not in sync. None: there is only the limit for all
    partitions.
    """
    is_restoring: bool = False
    """Only a backup may be written to it, and nobody reads it."""
    has_transactions: bool = True


class PartitionHost(Protocol):
    """What a partition needs from its broker. None of these methods block."""

    broker_id: int

    def has_lease(self) -> bool:
        """Whether this broker may act as a leader now (rule 39)."""

    def request_sync(self, partition: Partition) -> None:
        """Schedule a sync, or the repair of a log that failed."""

    def alter(self, partition: Partition, wanted: WantedIsr) -> None:
        """Ask the controller for a change of the ISR; `altered` receives the result."""

    def corrupt(self, partition: Partition) -> bool:
        """Handle a damaged log. Return whether this replica resigns because other replicas exist."""

    def cannot_write(self, partition: Partition) -> None:
        """An append was refused for lack of space or descriptors. Other replicas may have both."""

    def push(self, partition: Partition, followers: list[int]) -> None:
        """The partition has something to send to these followers."""

    def tell_later(self, partition: Partition) -> None:
        """The high watermark has moved. Call `owe` soon, unless the followers learn of it before."""


class State(enum.Enum):
    """The role of a replica."""

    OPENING = "opening"
    """The log is being recovered or truncated, or the metadata do not say yet which replica leads."""
    LEADING = "leading"
    FOLLOWING = "following"
    OFFLINE = "offline"
    """The log failed; `error` has the reason."""
    CLOSED = "closed"
    """The broker is stopping, or the partition was removed from it."""


_ANY: Final = frozenset({State.OPENING, State.LEADING, State.FOLLOWING, State.OFFLINE, State.CLOSED})
NEXT_STATES: Final[dict[State, frozenset[State]]] = {
    State.OPENING: _ANY,
    State.LEADING: _ANY,
    State.FOLLOWING: _ANY,
    State.OFFLINE: _ANY,
    State.CLOSED: frozenset(),
}

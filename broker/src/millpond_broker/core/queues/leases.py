"""What workers, and those who administer a queue, say about messages and are told, as values."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.settings import ORDERS

RETRIES_SECONDS: Final = (5.0, 15.0, 60.0, 300.0, 900.0, *[3600.0] * 11)
"""Before each further attempt, half a day in all. After the last the record is a dead letter."""


class Verdict(Enum):
    """What a worker makes of a record."""

    ACK = auto()
    """Done."""
    NACK = auto()
    """Failed: to be tried again after a delay."""
    RELEASE = auto()
    """Not begun, or given up without a failure."""
    REJECT = auto()
    """Not to be tried again: a dead letter."""
    EXPIRE = auto()
    """Past its time to live. It is settled, and counted."""


class Lease(NamedTuple):
    """Records for one worker. A range has no record in it that failed before."""

    ticket: int
    records: Range
    failures: int = 0
    deaths: int = 0
    wait_s: float = 0.0
    """The worker does not begin before; only in order (rule Q7)."""
    is_last: bool = False
    """A failure of this attempt is final."""
    order: str = "none"
    """The order that the worker is to keep."""


class Settlement(NamedTuple):
    """The outcome of some records of a lease. `caller` is told once it is stored."""

    caller: object
    ticket: int
    records: Range
    verdict: Verdict
    delay_s: float | None = None
    """None: as the list of retries says."""
    reason: str = ""
    may_bury: bool = True
    """Whether the caller has the right to make dead letters."""


class Settled(NamedTuple):
    """The answer to a `Settlement`."""

    caller: object
    lost: Sequence[Range] = ()
    """Records that the worker no longer had: others may have got them."""
    unknown: Sequence[Range] = ()
    """Records that are settled: maybe by this very settlement, sent before."""
    dead: Sequence[Range] = ()
    """Dead letters now: they do not come again."""


class Changed(NamedTuple):
    """An administrator's change is stored: how many records it has concerned."""

    caller: object
    settled: int
    reopened: int


class Received(NamedTuple):
    """Records for a caller without a stream. Any client that has their tickets can settle them."""

    caller: object
    leases: Sequence[Lease]


Answer = Settled | Changed | Received


class Tried(NamedTuple):
    """What is known of a record that was leased."""

    failures: int
    deaths: int
    retries_s: Sequence[float] | None = None
    """None: as the queue's settings say."""
    may_bury: bool = True
    """Whether the holder of the lease has the right to make dead letters."""


@dataclass(slots=True, eq=False)
class Held:
    """A lease, and what of it is not settled yet."""

    lease: Lease
    left: OffsetSet
    begins_at: float = 0.0
    """The worker does not begin before."""


class Terms(NamedTuple):
    """What a worker says of itself."""

    concurrency: int = 1
    retries_s: Sequence[float] | None = None
    """None: as the queue's settings say."""
    client_id: str = ""
    address: str = ""
    order: str = "none"
    """As in the settings of a queue. It keeps an order if it gets a partition alone (rule Q7)."""
    rate: float = 0.0
    """Messages a second for the whole group; 0: as the queue's settings say."""
    follows_order: bool = False
    """It keeps the order that its leases name."""
    is_keyless_free: bool = False
    """Records without a key do not wait for each other."""
    may_bury: bool = True
    """Whether it has the right to make dead letters. The broker sets this, not the worker."""

    def order_with(self, of_queue: str) -> str:
        """The order that it keeps in a queue with this setting."""
        return max(self.order, of_queue, key=ORDERS.index) if self.follows_order else self.order

    @property
    def is_in_order(self) -> bool:
        """Whether it keeps an order."""
        return self.order != "none"


@dataclass(slots=True, eq=False)
class Worker:
    """One that has connected, and has not been given up."""

    terms: Terms
    silent_since: float
    away_since: float | None = None
    redriven_only: bool = False
    """Of dead letters it takes those that were opened again."""
    held: dict[int, Held] = field(default_factory=dict)
    """By ticket, in the order of leases."""

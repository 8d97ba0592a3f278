"""The values of a lease table: leases, outcomes and their answers, and what it knows of each worker.

`rpc/queues.py` and the embedded queue convert between these values and those of their clients.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from millpond.wire.ranges import OffsetSet, Range
from millpond_broker.core.queues.progress import Limit

RETRIES_SECONDS: Final = (5.0, 15.0, 60.0, 300.0, 900.0, *[3600.0] * 11)
"""The default waits before retries, half a day in all. After the last the record is a dead letter."""


class Verdict(Enum):
    """What a worker says is to become of a record that it held."""

    ACK = auto()
    """Done."""
    NACK = auto()
    """Failed: to be tried again after a delay."""
    RELEASE = auto()
    """Not begun, or given up without a failure. A handler can ask for this. A worker also releases the
    messages that it has not begun, and the broker those of an aborted transaction or an unsent answer.
    """
    REJECT = auto()
    """Failed, and not to be tried again: the record becomes a dead letter."""
    EXPIRE = auto()
    """Past its time to live. The record is settled, and counted as expired."""


class Lease(NamedTuple):
    """Records leased to one worker. A record that has failed before is leased alone."""

    ticket: int
    """Names this lease in the worker's outcomes. Later leases have greater tickets (rule Q2)."""
    records: Range
    failures: int = 0
    """How many earlier attempts have failed."""
    deaths: int = 0
    """How many of those failures were deaths of workers (rule Q6)."""
    is_last: bool = False
    """Whether a failure of this attempt is final."""
    order: str = "none"
    """The order of the queue, which a worker keeps among the records that it has."""
    is_fresh: bool = False
    """Whether it is certain that no handler has begun these records under an earlier lease (rule Q15)."""
    slot: int | None = None
    """The key of the limit for which the record has a slot (rule Q16)."""
    is_redriven: bool = False
    """Whether a redrive has reopened the record in its own topic. It is then leased alone (rule Q10)."""


class Settlement(NamedTuple):
    """The outcome of some records of a lease. It is answered with a `Settled` once it is stored."""

    caller: object
    """Who gets the answer. The table only copies this value into the answer."""
    ticket: int
    records: Range
    verdict: Verdict
    delay_s: float | None = None
    """The delay before redelivery. None: a failure takes it from the list of retries, and a release has none.
    """
    reason: str = ""
    may_dead_letter: bool = True
    """Whether the caller has the right to make dead letters."""
    is_unstarted: bool = False
    """With RELEASE: whether no handler has begun the records under this lease."""
    limit: Limit | None = None
    """With RELEASE: the records are to be parked until they get a slot of this limit."""


class Settled(NamedTuple):
    """The confirmation that a `Settlement` is stored, with the records to which it did not apply."""

    caller: object
    lost: Sequence[Range] = ()
    """Records that the worker no longer held. Other workers may have got them."""
    unknown: Sequence[Range] = ()
    """Records that were settled already, perhaps by an earlier copy of this settlement."""
    dead: Sequence[Range] = ()
    """Records that are dead letters now, and are not redelivered."""
    recalled: Sequence[Range] = ()
    """Successors that the worker no longer holds, because an earlier record of their key comes again."""


class Changed(NamedTuple):
    """The confirmation that an administrator's change is stored, with how many records it has changed."""

    caller: object
    settled: int
    reopened: int


class Received(NamedTuple):
    """The answer to a receive call: its leases. Any client that has their tickets can settle the records."""

    caller: object
    leases: Sequence[Lease]


Answer = Settled | Changed | Received


class AttemptHistory(NamedTuple):
    """The history of a leased record, and the retry policy that applies to it."""

    failures: int
    deaths: int
    """How many of the failures were deaths of workers."""
    retries_s: Sequence[float] | None = None
    """The holder's waits before retries. None: as the queue's settings say."""
    may_dead_letter: bool = True
    """Whether the holder of the lease has the right to make dead letters."""
    is_fresh: bool = False
    """Whether it is certain that no handler has begun the record, not even under this lease."""
    delivered_ms: int = 0
    """When this attempt was delivered, in ms since 1970; 0: not known."""


@dataclass(slots=True, eq=False)
class Held:
    """A lease that a worker holds."""

    lease: Lease
    left: OffsetSet
    """The records of the lease that have no outcome yet."""
    leased_at: float = 0.0
    """When the lease was granted; 0 for a lease of an earlier leader."""


class Terms(NamedTuple):
    """The options that a worker connects with."""

    concurrency: int = 1
    """How many records the worker handles at once."""
    retries_s: Sequence[float] | None = None
    """The waits before retries. None: as the queue's settings say."""
    client_id: str = ""
    address: str = ""
    order: str = "none"
    """One of `ORDERS`, as in a queue's settings. The strictest one applies to all workers (rule Q7)."""
    rate: float = 0.0
    """Messages a second for the whole group; 0: as the queue's settings say."""
    follows_order: bool = False
    """Whether the worker keeps the order that its leases specify, and so may get successors."""
    takes_recalls: bool = False
    """Whether the worker understands `Settled.recalled`."""
    is_keyless_free: bool = False
    """Whether records without a key may run without waiting for each other."""
    may_dead_letter: bool = True
    """Whether the worker has the right to make dead letters. The broker sets this, not the worker."""
    fair: str = ""
    """What takes turns, as in a queue's settings. It applies if the queue has no `fair`."""
    process: str = ""
    """The host and process id, if the workers of that process are shown to users as one worker."""


@dataclass(slots=True, eq=False)
class Worker:
    """The broker's state of one worker, from its first connection until it leaves or expires."""

    terms: Terms
    silent_since: float
    """When the worker last connected or pinged."""
    away_since: float | None = None
    """When the worker's stream broke; None while it is connected."""
    redriven_only: bool = False
    """Whether the worker wants only reopened dead letters."""
    held: dict[int, Held] = field(default_factory=dict)
    """The worker's leases by ticket, in the order in which they were granted."""

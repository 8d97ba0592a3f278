"""What the rules of tasks need from a backend: queues of messages, keys with versions, and owners.

The rules in this package reach the world only through `Port`. `tasks.backends` implements it for a cluster, a
directory and memory, and `tests/sim/tasks` implements it with faults.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, TypeVar

from millpond._jobs.backend_types import Found, Outgoing, Place, Put, Stored, Withdrawal
from millpond._jobs.call import queue_of
from millpond.wire.errors import InvalidRequest
from millpond.wire.trace_context import TraceContext

T = TypeVar("T")

ROUNDS_MAX: Final = 1000
"""How often a conditional write is tried. Each conflict means that somebody else has made progress."""
AHEAD_MAX: Final = 100
"""How many messages are read to find the position of a message in its queue. The bound is low, because
programs poll for that position.
"""


class Repeated(NamedTuple):
    """When a message is sent again and again: by `cron`, or `every` so many seconds."""

    cron: str | None
    every: float | None
    timezone: str


class QueueConditions(NamedTuple):
    """The state of a queue, as far as it explains why one of its messages still waits for a worker."""

    is_paused: bool = False
    workers: int | None = 0
    """How many workers the queue has. None: there are some, but the backend does not count them."""
    is_busy: bool = False
    """Whether the workers hold as many of the lane's messages as they run at once."""
    rate: float | None = None
    ready: int = 0
    ahead: int | None = None
    """About how many messages begin before this one. None if that is not known, as in a fair queue."""


class Page(NamedTuple):
    """Messages that were in one place of a queue, and a cheap way to cancel some of them."""

    found: list[Found]
    withdraw: Callable[[list[str]], Awaitable[Mapping[str, bool]]]
    """Takes the keys of messages, and returns those that it has cancelled, each with whether it
    may have run.
    """
    cursor: Any = None
    """Where the next page begins. None after the last."""


Written: TypeAlias = tuple[Found, int]
"""A message, and when its backend has written it, in ms since 1970. 0: that is not known."""


class Port(Protocol):
    """A backend of one app. What a method has changed is durable when it returns, and seen by all others."""

    def now_ms(self) -> int:
        """The time in ms since 1970."""

    def skew_ms(self) -> int:
        """How far `now_ms` is known to be ahead of the backend's clock. Any thread may call it."""

    def new_id(self) -> str:
        """An id that was never used."""

    def trace(self) -> TraceContext | None:
        """The caller's trace context, if it has one that the backend can carry."""

    async def together(self, works: Sequence[Coroutine[Any, Any, T]]) -> list[T]:
        """Run coroutines, side by side if possible, and return their results in order."""

    # --- queues -----------------------------------------------------------------------------------------

    async def append(self, messages: list[Outgoing]) -> None:
        """Send or schedule messages, and create their lanes if necessary."""

    async def repeat(self, message: Outgoing, when: Repeated) -> None:
        """Schedule a message that repeats, in place of the one with the same key."""

    async def unschedule(self, lane: str, key: str) -> bool:
        """Cancel a scheduled message. Returns False if there is none."""

    async def unschedule_many(self, lane: str, keys: list[str]) -> list[str]:
        """Cancel scheduled messages in bulk. Returns the keys of those that it could; `unschedule` may still
        cancel the others.
        """

    async def find(self, lane: str, key: str) -> Found | None:
        """Return where the message with this key is."""

    async def withdraw(self, lane: str, key: str) -> Withdrawal:
        """Cancel a message that is in its queue, and stop its handler."""

    async def retry_now(self, lane: str, key: str) -> None:
        """End the retry delay of the message with this key, if it has one."""

    async def purge(self, lane: str) -> int:
        """Discard the dead letters, and return how many there were."""

    async def lanes(self) -> list[str]:
        """Return the lanes that exist."""

    async def peek(self, lane: str, place: Place, limit: int) -> list[Found]:
        """Return the first messages in a place other than `settled`."""

    async def page(self, lane: str, place: Place, cursor: Any, /) -> Page:
        """Return the page of a place other than `settled` at a cursor, or the first page."""

    async def recent(
        self, lane: str, place: Place, cursor: Any, since_ms: int, /
    ) -> tuple[list[Written], Any]:
        """As `page`, beginning with the messages that were written last. It may leave out those from before
        `since_ms`. Also returns the next cursor, or None.
        """

    async def written_ms(self, lane: str, key: str) -> int:
        """Return the time that `recent` gives for the message with this key."""

    async def count(self, lane: str) -> dict[Place, int]:
        """Return how many messages are ready, leased and waiting."""

    async def queue_conditions(self, lane: str, key: str, /) -> QueueConditions:
        """Return what the message with this key has to wait for. It changes nothing."""

    # --- keys -------------------------------------------------------------------------------------------

    async def get(self, keys: list[str]) -> list[Stored]:
        """Read keys."""

    async def put(self, writes: list[Put]) -> list[Stored]:
        """Write keys that no owner protects. Each write succeeds or conflicts on its own. Returns what each
        key has then: the new value, or the conflicting one.
        """

    async def ask(self, commands: list[tuple[str, bytes]]) -> list[bytes]:
        """Send each encoded command to the owner of the key that is paired with it. Returns the answers."""

    async def wait(self, key: str, version: int, seconds: float) -> Stored | None:
        """Return a key's value as soon as it has another version, or None after `seconds`."""

    async def wait_for_end(self, key: str, version: int, seconds: float) -> Stored | None:
        """As `wait`, for the key of a job. It may skip the statuses that have `ends_by_owner`."""

    async def owners(self) -> list[str]:
        """Return for each owner of jobs an id that belongs to its partition, in the partitions' order."""


class Lease(Protocol):
    """A message that a worker holds. `millpond.Message` implements this, and describes the members."""

    @property
    def attempt(self) -> int: ...
    @property
    def may_have_run(self) -> bool: ...
    @property
    def is_redriven(self) -> bool: ...
    @property
    def is_cancelled(self) -> bool: ...
    @property
    def outcome(self) -> object: ...
    def take_slot(self, limit: int, key: str, /) -> bool: ...
    def take_token(self, rate: float, key: str, limit: int | None, /) -> bool: ...
    def ack(self) -> object: ...
    def nack(self, delay: float, reason: str, /) -> object: ...
    def reject(self, reason: str, /) -> Awaitable[None]: ...
    def release(self, delay: float, /) -> object: ...
    def expire(self) -> None: ...


def page_of(port: Port, lane: str, found: list[Found], cursor: Any = None) -> Page:
    """Make a `Page` for a backend in which it is cheap to withdraw these messages by their keys."""

    async def withdraw(keys: list[str]) -> dict[str, bool]:
        if found and found[0].place == "scheduled":
            return dict.fromkeys(await port.unschedule_many(lane, keys), False)
        withdrawals = await port.together([port.withdraw(lane, key) for key in keys])
        return {
            key: withdrawal.may_have_run
            for key, withdrawal in zip(keys, withdrawals, strict=True)
            if withdrawal.is_cancelled
        }

    return Page(found, withdraw, cursor)


async def peeked_queue_conditions(port: Port, lane: str, key: str) -> QueueConditions:
    """Return the conditions in a backend that does not list its workers: only their leases show them."""
    queue = queue_of(lane)
    counts_by_lane = {name: await port.count(name) for name in {lane, *await port.lanes()}}
    is_busy = any(counts["leased"] for name, counts in counts_by_lane.items() if queue_of(name) == queue)
    own = await port.find(lane, key)
    first_ready = [found.value for found in await port.peek(lane, "ready", AHEAD_MAX)]
    ahead = None
    if own is not None and own.value in first_ready:
        ahead = first_ready.index(own.value)
    # In the lane of a task with a rate, that rate may keep all messages from workers that do exist.
    may_have_workers = is_busy or lane != queue
    return QueueConditions(
        workers=None if may_have_workers else 0,
        is_busy=is_busy,
        ready=counts_by_lane[lane]["ready"],
        ahead=ahead,
    )


async def update(
    port: Port,
    key: str,
    change: Callable[[bytes | None], bytes | None],
    stored: Stored | None = None,
    ttl_ms: int | None = None,
) -> bytes | None:
    """Change a key, whose last known value is `stored`, and return what it has then. `change` is called again
    after each conflict, and returns None to leave the key alone.
    """
    if stored is None:
        (stored,) = await port.get([key])
    for _ in range(ROUNDS_MAX):
        value = change(stored.value)
        if value is None or value == stored.value:
            return stored.value
        (stored,) = await port.put([Put(key, value, stored.version, ttl_ms)])
        if stored.value == value:
            return value
    raise too_many_conflicts()


def too_many_conflicts() -> InvalidRequest:
    """The error after ROUNDS_MAX tries."""
    error = InvalidRequest(
        reason=f"gave up after {ROUNDS_MAX} conflicts with concurrent changes to the same job"
    )
    error.retriable = True
    return error


def earlier_now_ms(port: Port) -> int:
    """Return the time by which a job's `keep` is over: the earlier one of this process and of the backend."""
    return port.now_ms() - max(0, port.skew_ms())

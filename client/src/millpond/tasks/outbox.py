"""Relays the rows of an outbox, which is a table of jobs in the program's database, to the app's queues.

Every worker runs a relay. It takes rows by moving their due time ahead, sends their jobs, and deletes the
rows. So no transaction stays open during a send, and the rows of a relay that has died or hangs come due
again. A row may thus be sent twice, and the job's id removes the repeat. A new row is due at 0, so clocks
only matter after a failure.

On MySQL a relay works under READ COMMITTED, whatever the program has chosen. It would otherwise lock the gap
into which requests insert their rows.

`millpond.django.outbox` and `millpond.sqlalchemy` implement `Outbox`, and `worker` runs its `relay`.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from operator import call
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from millpond._core.worker.messages import reason_of
from millpond._platform.background import Tasks
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.leftovers import keep_rejected
from millpond.tasks.deferral import Deferral, has_chosen_id
from millpond.tasks.session import now_ms
from millpond.tasks.task import Prepared
from millpond.wire.errors import InvalidRequest, MillpondError

if TYPE_CHECKING:
    from millpond.tasks.app import App

T = TypeVar("T")

TABLE: Final = "millpond_outbox"
POLL_SECONDS: Final = 0.1
ROWS_MAX: Final = 100
"""The most rows in one batch. A row has less than 2 MB."""
BATCHES_MAX: Final = 4
"""How many batches a relay sends at once, so that a batch that waits for a timeout does not hold
up the next.
"""
TAKEN_MS: Final = 10_000
"""How long other relays leave a row to the one that has taken it."""
AGAIN_SECONDS_MAX: Final = 4.0
"""The longest pause after a transient error, such as a cluster or a database that is away."""
REFUSED_SECONDS_MAX: Final = 300.0
"""The longest pause for a row that cannot be read, or that the cluster refuses."""
DATABASE_SECONDS: Final = 30.0
"""After this time a relay gives up a call to the database, and connects again."""
STOP_SECONDS: Final = 3.0
"""How long a relay that stops waits for each of its last steps."""

_log: Final = logging.getLogger("millpond")


class Row(NamedTuple):
    """A row of an outbox: the bytes of a `Prepared` job, and how often sending it has failed."""

    id: int
    job: bytes
    failures: int


class Postponed(NamedTuple):
    """The new values of a row that could not be sent."""

    id: int
    due_ms: int
    failures: int
    error: str


class Outbox(ABC):
    """The rows of one app in one database. Each method is a transaction of its own, and blocks."""

    is_async = False
    """Whether the methods work only through `acall`."""

    def __init__(self, app: App, name: str) -> None:
        self.app = app
        self.name = name
        self.is_busy = False
        """Whether a relay has rows to send, or has not polled yet."""

    @abstractmethod
    def take(self, now_ms: int, until_ms: int, limit: int) -> list[Row]:
        """Return rows that are due, by due time and id, and make them due at `until_ms`."""

    @abstractmethod
    def peek(self, after_id: int, limit: int) -> list[Row]:
        """Return the rows after this one by id, whether or not they are due, and leave them as they are."""

    @abstractmethod
    def settle(self, sent: Sequence[int], postponed: Sequence[Postponed]) -> None:
        """Delete the rows with these ids, and update the others."""

    @abstractmethod
    async def acall(self, work: Callable[[], T]) -> T:
        """Call methods from a coroutine."""

    def deferral_in(self, _session: object, /) -> Deferral | None:
        """Return the deferral for a SQLAlchemy session, or None if this outbox is not SQLAlchemy's."""
        return None

    def close(self) -> None:  # noqa: B027 - a pool of connections needs nothing
        """Close this thread's connection."""

    async def relay(self) -> None:
        """Relay rows until this coroutine is cancelled."""
        from millpond.runner import Runner  # noqa: PLC0415 - only workers need it

        async def call_on_loop(work: Callable[[], T]) -> T:
            async with asyncio.timeout(DATABASE_SECONDS):
                return await self.acall(work)

        self.is_busy = True
        thread: Runner[Any, Any]
        async with Runner(call) as thread:
            call_in_thread: Any = partial(thread.call, time_limit=DATABASE_SECONDS)
            await _Relay(self, call_on_loop if self.is_async else call_in_thread).run()


class _Relay:
    """Polls one outbox in one worker."""

    def __init__(self, outbox: Outbox, call: Callable[[Callable[[], Any]], Awaitable[Any]]) -> None:
        """`call` runs a blocking method of the outbox in the right place, with a time limit."""
        self._outbox = outbox
        self._call = call
        self._sending: set[asyncio.Task[None]] = set()
        """A task for each batch of rows that is being sent."""
        self._errors = 0
        """How many calls to the database have failed in a row."""
        self._is_away = False
        """Whether the latest batch had a transient error. Only the first of a series is logged."""

    async def run(self) -> None:
        tasks = Tasks("outbox")
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._close)
            stack.push_async_callback(tasks.stop)
            stack.push_async_callback(self._finish_batches)
            while True:
                rows = await self._in_database(
                    lambda: self._outbox.take(now_ms(), now_ms() + TAKEN_MS, ROWS_MAX)
                )
                if rows:
                    batch = tasks.start(self._send(rows), "outbox")
                    self._sending.add(batch)
                    batch.add_done_callback(self._sending.discard)
                self._outbox.is_busy = bool(self._sending)
                if len(self._sending) >= BATCHES_MAX:
                    await asyncio.wait(self._sending, return_when=asyncio.FIRST_COMPLETED)
                elif len(rows or ()) < ROWS_MAX:  # after a full batch, more rows may be due at once
                    await asyncio.sleep(_pause(POLL_SECONDS, self._errors, AGAIN_SECONDS_MAX))

    async def _send(self, rows: list[Row]) -> None:
        """Send a batch of rows, and then delete or postpone each."""
        app = self._outbox.app
        rows = await self._with_earlier(rows)
        try:
            failures = await app.session.acall(partial(send_rows, app, rows))
        except MillpondError as error:  # it could not connect
            failures = dict.fromkeys(rows, error)
        transient = [error for error in failures.values() if _is_transient(error)]
        if transient and not self._is_away:
            _log.warning("the jobs in the outbox of app %s have to wait: %s", app.name, transient[0])
        self._is_away = bool(transient)
        for row, failure in failures.items():
            if not _is_transient(failure):
                template = "row %d of the outbox of app %s in %s cannot be sent, and stays there: %s"
                _log.error(template, row.id, app.name, self._outbox.name, reason_of(failure))
        await self._in_database(partial(settle_rows, self._outbox, rows, failures))

    async def _with_earlier(self, taken: list[Row]) -> list[Row]:
        """Add the earlier rows with the same order values, which may be postponed or with another relay, and
        sort the rows with an order by id (rule J21). Sending a row twice is harmless. A taken row that finds
        no room here is taken again later.
        """
        orders = {row.id: order for row in taken if (order := order_in(row))}
        values = set(orders.values())
        ordered: list[Row] = []
        after_id = 0
        while after_id < max(orders, default=0) and len(ordered) < BATCHES_MAX * ROWS_MAX:
            page = await self._in_database(partial(self._outbox.peek, after_id, ROWS_MAX))
            if not page:
                break
            ordered += [row for row in page if row.id <= max(orders) and order_in(row) in values]
            after_id = page[-1].id
        return [row for row in taken if row.id not in orders] + ordered

    async def _in_database(self, work: Callable[[], T]) -> T | None:
        """Call the database. After an error, close the connection, and return None."""
        try:
            result: T = await self._call(work)
        except Exception as error:  # each driver has errors of its own, and the rows are safe
            if not self._errors:
                template = "app %s cannot use its outbox in %s; trying again: %s"
                _log.warning(template, self._outbox.app.name, self._outbox.name, reason_of(error))
            self._errors += 1
            await self._close()
            return None
        self._errors = 0
        return result

    async def _finish_batches(self) -> None:
        if self._sending:
            await asyncio.wait(self._sending, timeout=STOP_SECONDS)

    async def _close(self) -> None:
        with suppress(Exception):  # the connection may be broken
            async with asyncio.timeout(STOP_SECONDS):
                await self._call(self._outbox.close)


def order_in(row: Row) -> str:
    """Return the order value of a row's job. It is empty if the job has none, or cannot be read."""
    if b'"order":' in bytes(row.job):  # other rows need not be decoded
        with suppress(ValueError, RecursionError):
            return Prepared.from_bytes(row.job).call.order
    return ""


async def send_rows(app: App, rows: Sequence[Row], jobs: Jobs) -> dict[Row, Exception]:
    """Send the jobs of rows, and return the error of each row that has failed.

    Jobs with the same key or id can replace each other, so they are sent in their order, as are those with
    the same order value. All others are sent side by side.
    """
    failures: dict[Row, Exception] = {}
    sequences: dict[str, list[tuple[Row, Prepared]]] = {}
    for row in rows:
        try:
            job = Prepared.from_bytes(row.job)
        except (ValueError, RecursionError) as error:
            failures[row] = error
        else:
            sequences.setdefault(job.call.order or job.call.key or job.id, []).append((row, job))

    async def send(sequence: list[tuple[Row, Prepared]]) -> None:
        for index, (row, job) in enumerate(sequence):
            try:
                await _send_or_keep(app, job, jobs)
            except Exception as error:  # no row may hold up the others, whatever it has
                failures[row] = error
                if _is_transient(error):  # the row is sent again soon, and later ones must not overtake it
                    failures.update((later, error) for later, _ in sequence[index:])
                    return

    await jobs.port.together([send(sequence) for sequence in sequences.values()])
    return failures


async def _send_or_keep(app: App, job: Prepared, jobs: Jobs) -> None:
    """Send a job. If its id was used for other work, it must not run once that id is free (rule J19)."""
    try:
        await app.sending([job])(jobs)
    except InvalidRequest as error:
        if not has_chosen_id(job):
            raise
        await keep_rejected(jobs, job.call, error.reason)


def settle_rows(outbox: Outbox, rows: Sequence[Row], failures: dict[Row, Exception]) -> None:
    """Delete the rows that were sent, and postpone the others, for longer after each failure."""
    postponed = []
    for row, error in failures.items():
        seconds_max = AGAIN_SECONDS_MAX if _is_transient(error) else REFUSED_SECONDS_MAX
        seconds = _pause(1.0, row.failures, seconds_max)
        text = reason_of(error).replace("\0", " ")  # PostgreSQL refuses that character
        postponed.append(Postponed(row.id, now_ms() + round(seconds * 1000), row.failures + 1, text))
    outbox.settle([row.id for row in rows if row not in failures], postponed)


def for_statements(ids: Sequence[int], *, is_mysql: bool) -> list[Sequence[int]]:
    """Split the ids of rows into groups, each of which one statement may change.

    MySQL gets one id at a time. For several, it may scan the table, and then waits for the row of each open
    transaction.
    """
    if is_mysql:
        return [[row_id] for row_id in sorted(ids)]
    return [ids] if ids else []


def _is_transient(error: Exception) -> bool:
    """Whether an error is transient."""
    return isinstance(error, TimeoutError) or (isinstance(error, MillpondError) and error.retriable)


def _pause(first_seconds: float, failures: int, seconds_max: float) -> float:
    """Return a pause that doubles with each failure, up to a bound."""
    return min(first_seconds * 2.0 ** min(failures, 20), seconds_max)

"""The two kinds of `Deferral` for Django: after the commit, and in the outbox.

By default, a job goes into the outbox of the open transaction, and the caller also sends it after the commit.
So its id resolves at once, and a worker only relays the jobs that the caller could not send.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, transaction

from millpond.django._commit_order import outermost_first
from millpond.tasks import App, Prepared, Task
from millpond.tasks._databases import blocked_thread, is_in_test_case, is_in_transaction
from millpond.tasks.deferral import Deferred
from millpond.tasks.outbox import ROWS_MAX, order_in
from millpond.wire.errors import InvalidConfig, InvalidRequest, MillpondError

PAUSE_SECONDS: Final = 30.0
"""After a failed send, callers leave their jobs to the relay for this long, so an outage slows few requests.
"""

_OR_NOW: Final = "or send the job immediately with using(after_commit=False)"
_paused_until: Final[dict[str, float]] = {}
"""By the app's name, on the monotonic clock."""


class _AtCommit:
    """The hook of jobs that wait for a commit."""

    def __init__(
        self, jobs: Deferred, alias: str, send: Callable[[], object], *, is_last: bool = True
    ) -> None:
        """`is_last`: no other database has to commit after this one."""
        self.jobs = jobs
        self._is_last = is_last
        self._connection = connections[alias]
        self._thread = threading.current_thread()
        self._send = send
        self.has_run = False
        """Whether the hook has run. Django's tests can run the hooks of a transaction that stays open, and
        the hook then stays in the connection's list.
        """
        for job in jobs.jobs:
            job._check_commit = self._check  # noqa: SLF001 - for adapters

    def __call__(self) -> None:
        self.has_run = True
        self._send()
        if self._is_last:
            self.jobs.note_committed()

    def _check(self) -> None:
        # Other threads may wait for the commit, except for the one on which `async_to_sync` makes it wait.
        is_own = self._thread is threading.current_thread() or self._thread is blocked_thread()
        if is_own and is_in_transaction(self._connection) and self in _waiting_hooks(self._connection):
            raise InvalidRequest(
                reason=f"job {self.jobs.prepared[0].id} exists only once this transaction has committed."
                f" Use it after the `atomic` block or in `transaction.on_commit`, {_OR_NOW}"
            )


def _waiting_hooks(connection: Any) -> list[_AtCommit]:
    """Return the hooks that wait for a connection's commit. A rollback removes its hooks."""
    hooks = [entry[1] for entry in connection.run_on_commit]
    return [hook for hook in hooks if isinstance(hook, _AtCommit) and not hook.has_run]


def _send_or_lose(jobs: Deferred) -> None:
    try:
        jobs.send()
    except MillpondError as error:
        job = f"job {jobs.prepared[0].id} of {jobs.prepared[0].call.task}"
        error.add_note(f"The transaction has committed without {job}; outbox= would have kept it.")
        raise


class AfterCommit:
    """Sends jobs when the transaction commits, or at once if there is none."""

    is_outbox = False
    inner: Sequence[str] = ()

    def __init__(self, connection: object) -> None:
        self.alias = DEFAULT_DB_ALIAS if connection is True else _alias_of(connection, "after_commit")

    def add(self, jobs: Deferred) -> None:
        transaction.on_commit(_AtCommit(jobs, self.alias, partial(_send_or_lose, jobs)), self.alias)

    def find(self, job_id: str) -> Prepared | None:
        """Return the job with this id if it waits for this thread's commit."""
        waiting = (job for hook in _waiting_hooks(connections[self.alias]) for job in hook.jobs.prepared)
        return next((job for job in waiting if job.id == job_id), None)

    async def aadd(self, jobs: Deferred) -> None:
        await sync_to_async(self.add)(jobs)


class InOutbox:
    """Stores jobs in the transaction."""

    is_outbox = True

    def __init__(
        self, app: App, connection: object, *, sends_at_commit: bool = False, inner: Sequence[str] = ()
    ) -> None:
        """`inner`: the databases that commit before this one, outermost first."""
        from millpond.django.outbox import DjangoOutbox  # noqa: PLC0415 - `after_commit` needs neither
        from millpond.django.project import attach  # noqa: PLC0415 - as above

        self._sends_at_commit = sends_at_commit
        self.alias = _alias_of(connection, "outbox")
        self.inner = inner
        outboxes = {each.alias: each for each in attach(app).outboxes if isinstance(each, DjangoOutbox)}
        if self.alias not in outboxes:
            reason = (
                f"no worker would relay it; add {self.alias!r} to OUTBOXES in the setting MILLPOND, {_OR_NOW}"
            )
            raise InvalidConfig(key="outbox", reason=reason)
        self.outbox = outboxes[self.alias]

    def add(self, jobs: Deferred) -> None:
        if not apps.is_installed("millpond.django"):
            reason = f'add "millpond.django" to INSTALLED_APPS and run `manage.py migrate`, {_OR_NOW}'
            raise InvalidConfig(key="outbox", reason=reason)
        inner = [alias for alias in self.inner if not is_in_test_case(connections[alias])]
        if inner:
            self._check_writable(jobs)
        self._add_after(jobs, inner)

    def _check_writable(self, jobs: Deferred) -> None:
        """Raise InvalidConfig now if the row cannot be stored once the inner databases have committed."""
        try:
            with transaction.atomic(self.alias):
                self.outbox.add(jobs.prepared[:1])
                transaction.set_rollback(True, self.alias)
        except DatabaseError as error:
            reason = (
                f"the database {self.alias!r} commits last, but rejects the job ({error}); turn off its"
                " ATOMIC_REQUESTS, or choose another with using(outbox=…)"
            )
            raise InvalidConfig(key="outbox", reason=reason) from error

    def _add_after(self, jobs: Deferred, inner: list[str]) -> None:
        """Store jobs once these databases have committed, so that a rollback in any database drops them."""
        if not inner:
            self._store(jobs)
            return
        outer = [connections[alias] for alias in (self.alias, *inner[:-1])]
        mark = partial(bool)  # a rollback to an earlier savepoint removes this hook
        for connection in outer:
            connection.on_commit(mark)

        def resume() -> None:
            if all(mark in (hook[1] for hook in it.run_on_commit) and not it.needs_rollback for it in outer):
                self._add_after(jobs, inner[:-1])

        transaction.on_commit(_AtCommit(jobs, inner[-1], resume, is_last=False), inner[-1])

    def _store(self, jobs: Deferred) -> None:
        # Without hooks, the in-memory session sends in their place.
        lacks_hooks = is_in_test_case(connections[self.alias])
        self.outbox.app.session.expect([self.outbox], at_commit=self._sends_at_commit and lacks_hooks)
        rows = self.outbox.add(jobs.prepared)
        if connections[self.alias].in_atomic_block:
            send = partial(self._send, jobs, rows) if self._sends_at_commit else bool
            transaction.on_commit(_AtCommit(jobs, self.alias, send), self.alias)
        elif not is_in_transaction(connections[self.alias]):
            jobs.note_committed()

    def _send(self, jobs: Deferred, rows: list[int]) -> None:
        """Send committed jobs, and delete their rows. After any error, a worker's relay takes over."""
        app = self.outbox.app.name
        if time.monotonic() < _paused_until.get(app, 0.0):
            return
        try:
            if self._may_overtake(jobs):
                return
            jobs.send(is_stored=True)
            self.outbox.settle(rows, ())
        except (MillpondError, DatabaseError) as error:
            if isinstance(error, MillpondError) and error.retriable:
                _paused_until[app] = time.monotonic() + PAUSE_SECONDS
            logging.getLogger("millpond").warning(
                "job %s stays in the outbox: %s", jobs.prepared[0].id, error
            )

    def _may_overtake(self, jobs: Deferred) -> bool:
        """Whether the outbox may have an earlier row with the order value of one of these jobs (rule J21)."""
        orders = {job.call.order for job in jobs.prepared if job.call.order}
        if not orders:
            return False
        own = bytes(jobs.prepared[0])
        rows = self.outbox.peek(0, ROWS_MAX)
        first = next((row for row in rows if order_in(row) in orders), None)
        return first is None or first.job != own

    def find(self, job_id: str) -> Prepared | None:
        """Return the job with this id if it is still in the outbox."""
        waiting = (AfterCommit(alias).find(job_id) for alias in self.inner)
        return next(filter(None, waiting), None) or self.outbox.find(job_id)

    async def aadd(self, jobs: Deferred) -> None:
        await sync_to_async(self.add)(jobs)


def outbox_for(task: Task[Any, Any], aliases: list[str]) -> InOutbox | None:
    """Return the outbox for a task's jobs in the open transactions of these databases. Raises
    InvalidConfig.
    """
    from millpond.django.project import app  # noqa: PLC0415 - `after_commit` does not need it

    if is_in_test_case(connections[aliases[0]]) and task.app.session.has_real_time:
        return None  # nothing commits, so no worker would see the row
    if (ordered := outermost_first(aliases)) is None:
        reason = (
            f"the databases {aliases} are all in a transaction, and one is committed by hand; choose one with"
            f" using(outbox=…), {_OR_NOW}"
        )
        raise InvalidConfig(key="outbox", reason=reason)
    module = f"{task.function.__module__}."
    if task.app is not app and not any(
        module.startswith(f"{it.name}.tasks.") for it in apps.get_app_configs()
    ):
        reason = (
            f"{task.name} is enqueued in a transaction, but is not in the tasks.py of an installed app, so"
            f" `millpond_work` may not relay it. Move it there, pass using(after_commit=True), {_OR_NOW}"
        )
        raise InvalidConfig(key="outbox", reason=reason)
    return InOutbox(task.app, ordered[0], sends_at_commit=True, inner=ordered[1:])


def _alias_of(connection: object, option: str) -> str:
    """Return a connection's alias. Only the alias is kept, since each thread has connections of its own."""
    alias = connection if isinstance(connection, str) else getattr(connection, "alias", None)
    if not isinstance(alias, str) or alias not in connections.settings:
        raise InvalidConfig(key=option, reason=f"{connection!r} is not a connection or an alias of DATABASES")
    return alias

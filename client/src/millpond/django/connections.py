"""Gives each job database connections that work, and closes them as the end of a request does.

`project` installs these hooks.

An `async` job runs its queries in a thread of its own, whose connections close when the job ends.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import connections, reset_queries

from millpond.tasks import App, Current
from millpond.tasks.hooks import Manager


def fresh_connections(app: App, job: Current) -> Manager:
    """The outermost `around` hook of an app."""
    if not app.session.has_real_time:  # the job runs in the test's transaction
        return nullcontext()
    task = app.find_task(job.task)
    return _in_coroutine() if task is not None and task.is_async else _in_thread()


def fresh_connections_of_step(app: App) -> AbstractContextManager[None]:
    """Give fresh connections to a plain function that `astep` runs in a thread."""
    return _in_thread() if app.session.has_real_time else nullcontext()


@contextmanager
def _in_thread() -> Iterator[None]:
    # A connection that CONN_MAX_AGE has kept may have broken since. Django would notice by failing the job.
    for connection in connections.all(initialized_only=True):
        if connection.connection is not None and not connection.is_usable():
            connection.close()
    _close_old()
    try:
        yield
    finally:
        _close_old()


def _close_old() -> None:
    reset_queries()
    for connection in connections.all(initialized_only=True):
        connection.close_if_unusable_or_obsolete()
        if connection.in_atomic_block:
            # A job has left a transaction open. This connection object would never connect again.
            connection.close()
            del connections[connection.alias]


@asynccontextmanager
async def _in_coroutine() -> AsyncIterator[None]:
    """As for a request under ASGI, the job's queries run in a thread of its own, and block no other job's."""
    async with ThreadSensitiveContext():
        try:
            yield
        finally:
            await sync_to_async(connections.close_all)()

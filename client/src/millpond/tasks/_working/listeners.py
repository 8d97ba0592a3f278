"""Passes a worker's failures to its listeners: the log, error trackers, and the app's `on_failure` hooks.

Each listener has its own backlog, and no hook runs in the thread that keeps the leases. So a hook that hangs
holds up neither the other listeners nor any job. A hook misses the failures that do not fit its backlog. The
log misses none.

`dispatch` is the only caller.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from contextvars import Context
from typing import Final

from millpond._platform.background import Tasks
from millpond._runner.job import is_asynchronous
from millpond.runner import Runner
from millpond.tasks._failure import FailedAttempt
from millpond.tasks._working.failures import Hook, call_async, call_plain, log_failure, name_of
from millpond.tasks._working.trackers import trackers
from millpond.tasks._working.unreported import Unreported
from millpond.tasks.app import App
from millpond.tasks.hooks import LoopUser

HOOK_SECONDS: Final = 30.0
"""How long one call of a hook may take."""
CALLS_MAX: Final = 4
"""How many calls of one hook run at once."""
BACKLOG_MAX: Final = 10_000
"""How many failures can wait for one hook. A failure that is not final needs a backlog below a
tenth of it.
"""
END_SECONDS: Final = 5.0
"""How long a worker that stops waits for the backlogs."""

_log: Final = logging.getLogger("millpond")


class Listeners:
    """All listeners of one worker. Call `close` at the end."""

    def __init__(self, app: App, loop: LoopUser, unreported: Unreported) -> None:
        self._app = app
        self._loop = loop
        self._unreported = unreported
        self._listeners: dict[int, _Listener] = {}
        """By the `id` of the hook."""

    def report(self, failure: FailedAttempt, context: Context) -> None:
        """Pass on a failure, without waiting. The log and the trackers get it in `context`, which has the
        context variables of its job.
        """
        self._listener(log_failure, 1).add(failure, context.copy())
        for tracker in trackers:
            self._listener(tracker.failed, 1).add(failure, context.copy())
        for hook in self._app.failure_hooks:
            self._listener(hook, CALLS_MAX).add(failure, Context())

    def _listener(self, hook: Hook, calls: int) -> _Listener:
        if id(hook) not in self._listeners:
            self._listeners[id(hook)] = _Listener(hook, calls, self._loop, self._unreported)
        return self._listeners[id(hook)]

    async def close(self) -> None:
        """Give the listeners `END_SECONDS` to work off their backlogs, and then stop them."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(END_SECONDS):
                    for listener in self._listeners.values():
                        await listener.backlog.join()
        finally:
            for listener in self._listeners.values():
                await listener.close()


class _Listener:
    """One hook, and the failures that wait for it."""

    def __init__(self, hook: Hook, calls: int, loop: LoopUser, unreported: Unreported) -> None:
        self._hook = hook
        self._loop = loop
        self._unreported = unreported
        self.backlog = asyncio.Queue[tuple[FailedAttempt, Context]]()
        self._threads = Runner(self._call_in_thread, concurrency=calls)
        self._tasks = Tasks("worker")
        for _ in range(calls):
            # In an empty context, so that the task does not keep the variables of its first caller.
            Context().run(self._tasks.start, self._listen(), "failures")

    def add(self, failure: FailedAttempt, context: Context) -> None:
        backlog_max = BACKLOG_MAX if failure.is_final else BACKLOG_MAX // 10
        if self.backlog.qsize() < backlog_max:
            self._unreported.share(failure.exception)
            self.backlog.put_nowait((failure, context))
        else:
            self._skip(failure, "its backlog of failures is full")

    async def close(self) -> None:
        await self._tasks.stop()
        await self._threads.close()
        while not self.backlog.empty():
            failure, _ = self.backlog.get_nowait()
            self._skip(failure, "the worker has stopped")

    def _skip(self, failure: FailedAttempt, why: object) -> None:
        """Give up passing a failure to the hook, and log why."""
        if self._hook is log_failure:  # the log misses none, even if that slows the worker
            call_plain(log_failure, failure, self._loop)
        else:
            _log.warning("the hook %s has not handled job %s: %s", name_of(self._hook), failure.id, why)

    async def _listen(self) -> None:
        while True:
            failure, context = await self.backlog.get()
            await self._call(failure, context)
            self._unreported.release(failure.exception)
            del failure, context  # an idle listener keeps nothing alive
            self.backlog.task_done()

    async def _call(self, failure: FailedAttempt, context: Context) -> None:
        """Call the hook with one failure: on the program's event loop if it is `async`, or else
        in a thread.
        """
        try:
            if is_asynchronous(self._hook):
                async with asyncio.timeout(HOOK_SECONDS):
                    call = asyncio.run_coroutine_threadsafe(call_async(self._hook, failure), self._loop.loop)
                    await asyncio.wrap_future(call)
            else:
                limit_s = None if self._hook is log_failure else HOOK_SECONDS
                await self._threads.call((failure, context), time_limit=limit_s)
        except TimeoutError:
            self._skip(failure, f"it takes longer than {HOOK_SECONDS:g} s")
        except BaseException as error:  # the hook has raised it, unless this task is being cancelled
            task = asyncio.current_task()
            if task is None or task.cancelling():
                if self._hook is not log_failure:  # the log's thread still writes this failure
                    self._skip(failure, "the worker has stopped")
                raise
            self._skip(failure, repr(error))

    def _call_in_thread(self, event: tuple[FailedAttempt, Context]) -> None:
        failure, context = event
        context.run(call_plain, self._hook, failure, self._loop)

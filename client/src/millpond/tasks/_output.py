"""The output of a job as an iterator, for threads and for coroutines.

`tasks._rules.output_reading` has the rules. `job.Job.output` and `admin.JobCalls.output` make a `JobOutput`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Self

from millpond._jobs.output.encoding import parse_cursor
from millpond._jobs.status import State
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.output_reading import OutputItem, OutputReader
from millpond.tasks.session import AppSession, Work
from millpond.wire.durations import Duration
from millpond.wire.errors import OperationTimeout

FindJob = Callable[[Jobs, int | None], Awaitable[str]]
"""Returns the id of the job to read, by a deadline."""


class JobOutput:
    """An iterator over the items that a job emits, for `for` and `async for`.

    `Job.output` returns it. It yields `OutputItem` objects, and ends when the job has finished. It does not
    need to be closed.

    Reading requires the same permissions as reading a result, and does not slow the job down. Without a
    timeout, it gives up after one minute without a response from the cluster. With the `millpond_tasks`
    fixture, reading runs the job and advances the clock.

    The items of a failed or cancelled job are retained, and a cursor stays valid after `retry()`. A cursor
    expires after a restore or a failover to an earlier point in time, or when a new job reuses the ID.

    Raises:
        UnknownJob: The job does not exist, or is no longer retained.
        InvalidRequest: The cursor has expired.
        OperationTimeout: The next item did not arrive in time. You can continue iterating from the same
            position.
    """

    def __init__(
        self,
        session: AppSession,
        job: str,
        after: str | None,
        timeout: Duration | None,
        *,
        lane: str | None = None,
        is_coming: bool = False,
        find_job: FindJob | None = None,
    ) -> None:
        session.seconds_of(timeout)  # a wrong timeout is refused now, and not at the first item
        cursor = None if after is None else parse_cursor(after)
        self._reader = OutputReader(job, lane, cursor, is_coming=is_coming)
        self._session = session
        self._timeout = timeout
        self._find_job = find_job

    @property
    def state(self) -> State | None:
        """The job's final state once the iteration has ended, and `None` until then."""
        return None if self._reader.items else self._reader.state

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> OutputItem:
        if self._must_read:
            self._session.wait(self._reading(), self._timeout)
        if not self._has_items():
            raise StopIteration
        return self._reader.items.popleft()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> OutputItem:
        if self._must_read:
            await self._session.await_(self._reading(), self._timeout)
        if not self._has_items():
            raise StopAsyncIteration
        return self._reader.items.popleft()

    def take_ready(self) -> list[OutputItem]:
        """Consume and return the items that have already arrived, without waiting.

        Use it to send several items to a web page in one write, for example.
        """
        items = list(self._reader.items)
        self._reader.items.clear()
        return items

    @property
    def _must_read(self) -> bool:
        return not (self._reader.items or self._reader.state)

    def _has_items(self) -> bool:
        """After a read: whether there is an item, and not the job's end. Raises OperationTimeout."""
        if self._must_read:
            timeout_s = self._session.seconds_of(self._timeout) or 0.0
            raise OperationTimeout(what=f"the next item of job {self._reader.job}", timeout=timeout_s)
        return bool(self._reader.items)

    def _reading(self) -> Work[None]:
        """Return the work that waits for the next items. Its timeout counts from now."""
        reader = self._reader
        until_ms = self._session.until_ms(self._timeout)

        async def reading(jobs: Jobs) -> None:
            if self._find_job is not None:
                reader.job = await self._find_job(jobs, until_ms)
                self._find_job = None
            await reader.read(jobs, until_ms)
            if self._must_read and self._timeout is None:  # only in tests, whose clock has to be moved
                await reader.read(jobs, await self._session.skip_sleeps([reader.job]))

        return reading

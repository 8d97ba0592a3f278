"""`app.schedules`: the schedules that a program makes at run time.

`make docs` copies the docstring of each coroutine here from its blocking method. Edit that one.
"""

from __future__ import annotations

import builtins
from typing import TYPE_CHECKING, Unpack

from msgspec.structs import replace

from millpond.tasks._rules.schedules import ScheduleInfo, set_schedule
from millpond.tasks.admin import JobCalls
from millpond.tasks.options import ScheduleOptions, in_zone, schedule_of
from millpond.tasks.session import Work
from millpond.tasks.task import Prepared
from millpond.wire.errors import InvalidConfig

if TYPE_CHECKING:
    from millpond.tasks.app import App


class Schedules:
    """An app's dynamic schedules, which are created and changed at runtime.

    Available as `App.schedules`. A call that raises an error is safe to repeat. Each method has a version for
    coroutines with the prefix `a`, such as `aset`.
    """

    def __init__(self, app: App) -> None:
        self._app = app

    def set(self, schedule: str, job: Prepared, /, **times: Unpack[ScheduleOptions]) -> ScheduleInfo:
        """Create a schedule, or replace the one with the same ID.

        A paused schedule stays paused. Pass either `cron` or `every`.

        Args:
            schedule: The schedule's ID, up to 150 characters.
            job: The call to run, from `task.prepare(…)`. It may have `queue`, `priority` and `ttl` from
                `using`.
            cron: A five-field cron expression.
            every: The interval between runs, in seconds or as a `timedelta`. The minimum is one second.
            timezone: The time zone for `cron`, as a name or a `ZoneInfo`. The default is as for `App.task`.
            overlap: `"wait"` (the default), `"skip"` or `"allow"`, as for `App.task`.

        Returns:
            The stored schedule, with the time of its next run.

        Raises:
            InvalidConfig: The ID or an option is invalid, or `job` belongs to another app or has `id`,
                `delay`, `at` or `debounce`.
            InvalidRequest: The app has too many schedules.
        """
        return self._app.session.call(self._setting(schedule, job, times))

    async def aset(self, schedule: str, job: Prepared, /, **times: Unpack[ScheduleOptions]) -> ScheduleInfo:
        """Create a schedule, or replace the one with the same ID.

        A paused schedule stays paused. Pass either `cron` or `every`.

        Args:
            schedule: The schedule's ID, up to 150 characters.
            job: The call to run, from `task.prepare(…)`. It may have `queue`, `priority` and `ttl` from
                `using`.
            cron: A five-field cron expression.
            every: The interval between runs, in seconds or as a `timedelta`. The minimum is one second.
            timezone: The time zone for `cron`, as a name or a `ZoneInfo`. The default is as for `App.task`.
            overlap: `"wait"` (the default), `"skip"` or `"allow"`, as for `App.task`.

        Returns:
            The stored schedule, with the time of its next run.

        Raises:
            InvalidConfig: The ID or an option is invalid, or `job` belongs to another app or has `id`,
                `delay`, `at` or `debounce`.
            InvalidRequest: The app has too many schedules.
        """
        return await self._app.session.acall(self._setting(schedule, job, times))

    def _setting(self, name: str, job: Prepared, times: ScheduleOptions) -> Work[ScheduleInfo]:
        """Check the arguments of `set`, and return its work."""
        if not isinstance(job, Prepared) or job.app_name != self._app.name:
            raise InvalidConfig(
                key="job", reason=f"must be `task.prepare(…)` of a task of app {self._app.name}"
            )
        if job.is_named or job.call.due_ms is not None:
            raise InvalidConfig(key="using", reason="id=, delay=, at= and debounce= are for single jobs")
        schedule = schedule_of(job.call, in_zone(times, self._app._timezone))  # noqa: SLF001 - it is not for programs
        task = self._app.find_info(job.call.task)
        if task is not None:
            # Store only what `using` has changed, so that runs follow the task's own options.
            queue = None if job.call.queue == task.queue else job.call.queue
            priority = None if job.call.priority == task.priority else job.call.priority
            schedule = replace(schedule, queue=queue, priority=priority)
        return lambda jobs: set_schedule(jobs.port, name, schedule)

    def get(self, schedule: str, /) -> ScheduleInfo | None:
        """Look up a schedule.

        Args:
            schedule: The schedule's ID.

        Returns:
            The schedule, or `None` if it does not exist.
        """
        return self._app.session.call(lambda jobs: JobCalls(jobs).schedule(schedule), repeats=True)

    async def aget(self, schedule: str, /) -> ScheduleInfo | None:
        """Look up a schedule.

        Args:
            schedule: The schedule's ID.

        Returns:
            The schedule, or `None` if it does not exist.
        """
        return await self._app.call_admin(lambda calls: calls.schedule(schedule))

    def list(
        self, *, prefix: str = "", after: str | None = None, limit: int = 100
    ) -> builtins.list[ScheduleInfo]:
        """List schedules, sorted by ID.

        Args:
            prefix: List only schedules whose ID starts with this string.
            after: The last ID on the previous page. `None` returns the first page.
            limit: Maximum number of schedules to return, up to 10,000.
        """
        return self._app.session.call(
            lambda jobs: JobCalls(jobs).schedules(prefix=prefix, after=after, limit=limit), repeats=True
        )

    async def alist(
        self, *, prefix: str = "", after: str | None = None, limit: int = 100
    ) -> builtins.list[ScheduleInfo]:
        """List schedules, sorted by ID.

        Args:
            prefix: List only schedules whose ID starts with this string.
            after: The last ID on the previous page. `None` returns the first page.
            limit: Maximum number of schedules to return, up to 10,000.
        """
        return await self._app.call_admin(
            lambda calls: calls.schedules(prefix=prefix, after=after, limit=limit)
        )

    def pause(self, schedule: str, /) -> bool:
        """Stop a schedule from creating jobs until `resume` is called.

        Runs that are due but have not reached a worker are dropped.

        Args:
            schedule: The schedule's ID.

        Returns:
            Whether the schedule exists.
        """
        return self._app.session.call(lambda jobs: JobCalls(jobs).pause_schedule(schedule))

    async def apause(self, schedule: str, /) -> bool:
        """Stop a schedule from creating jobs until `resume` is called.

        Runs that are due but have not reached a worker are dropped.

        Args:
            schedule: The schedule's ID.

        Returns:
            Whether the schedule exists.
        """
        return await self._app.call_admin(lambda calls: calls.pause_schedule(schedule))

    def resume(self, schedule: str, /) -> bool:
        """Resume a paused schedule at its next planned run.

        Runs that were missed during the pause are skipped.

        Args:
            schedule: The schedule's ID.

        Returns:
            Whether the schedule exists.
        """
        return self._app.session.call(lambda jobs: JobCalls(jobs).resume_schedule(schedule))

    async def aresume(self, schedule: str, /) -> bool:
        """Resume a paused schedule at its next planned run.

        Runs that were missed during the pause are skipped.

        Args:
            schedule: The schedule's ID.

        Returns:
            Whether the schedule exists.
        """
        return await self._app.call_admin(lambda calls: calls.resume_schedule(schedule))

    def remove(self, schedule: str, /) -> bool:
        """Delete a schedule.

        Jobs that it has already created are kept. Runs that are due but have not reached a worker are
        dropped.

        Args:
            schedule: The schedule's ID.

        Returns:
            Whether the schedule existed.
        """
        return self._app.session.call(lambda jobs: JobCalls(jobs).remove_schedule(schedule))

    async def aremove(self, schedule: str, /) -> bool:
        """Delete a schedule.

        Jobs that it has already created are kept. Runs that are due but have not reached a worker are
        dropped.

        Args:
            schedule: The schedule's ID.

        Returns:
            Whether the schedule existed.
        """
        return await self._app.call_admin(lambda calls: calls.remove_schedule(schedule))

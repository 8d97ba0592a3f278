"""A task: a function with its options, and the ways to enqueue it.

Enqueueing has two stages. The caller's thread checks the arguments and makes a `TaskCall`, which is the job's
message. The app's session then sends that message, unless a `Deferral` holds it back until a database
transaction commits.

`App.task` makes each `Task`, and programs call its methods. Workers use its `function`, `signature` and
`slot_of`, in `handling` and `body`.

`make docs` copies the docstring of each coroutine here from its blocking method. Edit that one.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import cached_property, partial, update_wrapper
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, ParamSpec, TypeVar

from msgspec import Raw, Struct, json, structs

from millpond._jobs.call import NULL, Options, TaskCall, TaskInfo, call_of, encode, key_of, lane_of
from millpond._jobs.ids import beside_fifo, beside_key
from millpond.tasks._advice import missing_attribute, with_checked_options
from millpond.tasks._body_sends import abegin, as_noted, begin, is_replay, named, note_of_jobs, running_body
from millpond.tasks._raised import running_job
from millpond.tasks._rules.batches import Planned, Record, check_same_work, enqueue_batch, jobs_in, plan
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.tasks._rules.schemas import Declaration
from millpond.tasks._steps.sending.sends import Note, Once
from millpond.tasks.deferral import Deferral, Deferred, adefault_deferral, default_deferral, deferral_of
from millpond.tasks.job import Batch, Job, batch_of, job_of
from millpond.tasks.options import KeyLimit, TaskOptions, in_zone, settings_of
from millpond.tasks.session import Work, new_id
from millpond.tasks.signature import Signature
from millpond.wire.companions import Priority
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidArguments, InvalidConfig, InvalidRequest

if TYPE_CHECKING:
    from millpond.tasks.app import App

P = ParamSpec("P")
R = TypeVar("R")

Arguments = Sequence[Any] | Mapping[str, Any]
"""The arguments of one job: a tuple or list of positional arguments, or a dict of keyword arguments."""
Errors = Literal["wait", "collect"]
"""Whether a batch member without a result blocks the `then` job (`"wait"`) or not (`"collect"`)."""

_PLAIN: Final = Options()
"""The options of a task on which `using` has not been called."""


class Prepared(Struct, frozen=True, dict=True):
    """A job that has an ID and validated arguments, but has not been enqueued yet.

    `task.prepare` and `task.later` create it, and `App.send` enqueues it. To store it in the meantime,
    serialize it with `bytes(prepared)`.
    """

    app_name: str
    call: TaskCall
    then: TaskCall | None = None
    """The continuation of the job's batch. Each member carries it, since any member may be sent first."""
    is_named: bool = False
    """Whether the caller has chosen the id, which another job may have."""
    batch: Record | None = None
    keeps_existing: bool = False

    @property
    def id(self) -> str:
        """The ID that the job will have."""
        return self.call.id

    def __bytes__(self) -> bytes:
        return encode(self)

    @staticmethod
    def from_bytes(data: bytes) -> Prepared:
        """Deserialize a prepared job.

        Args:
            data: The result of `bytes(prepared)`.

        Raises:
            ValueError: The data is not a serialized job.
        """
        return json.decode(bytes(data), type=Prepared)


class Bound(Generic[P, R]):
    """A task that can be enqueued, with any per-job options set by `using`.

    `@app.task` returns a `Task`, which has these methods and can also be called directly. `using` returns a
    `Bound`.
    """

    def __init__(
        self, task: Task[P, R], options: Options, deferral: Deferral | Literal[False] | None = None
    ) -> None:
        """Without a `deferral`, jobs wait for an open Django transaction. False sends them immediately."""
        self._task = task
        self._options = options
        self._deferral = deferral

    if not TYPE_CHECKING:  # so that type checkers still find wrong names
        __getattr__ = missing_attribute

    @with_checked_options
    def using(
        self,
        *,
        delay: Duration | None = None,
        at: int | datetime | None = None,
        ttl: Duration | None = None,
        priority: Priority | None = None,
        queue: str | None = None,
        id: str | None = None,  # noqa: A002 - the id that the job gets
        debounce: Duration | None = None,
        keep_existing: bool | None = None,
        after_commit: object = None,
        outbox: object = None,
    ) -> Bound[P, R]:
        """Return this task with per-job options, as in `task.using(delay=60).enqueue(…)`.

        The original task is unchanged, and calls can be chained. Durations are seconds or a `timedelta`.

        If a call has both an `id` and a unique key, `enqueue` returns a job that matches either one, so the
        job's ID may differ from `id`.

        If a debounced call matches a running job by ID or unique key, `result()` waits for the second run and
        `cancel()` cancels both. A debounced `enqueue` raises `InvalidRequest` if its `id` belongs to a
        waiting job that was enqueued without `id`, `unique` or `debounce`.

        Args:
            delay: How long from now until the job is due.
            at: When the job is due, as a timezone-aware `datetime` or milliseconds since the Unix epoch.
            ttl: How long after its due time the job expires, unless it is running, has finished or has begun
                its steps.
            priority: Overrides the task's priority.
            queue: Overrides the task's queue, unless the task has a `limit` or a `rate`. The task's `fair`
                applies there only if one of that queue's own tasks has `fair`, or if the queue has no tasks
                of its own.
            id: The job's ID, up to 200 characters. While a job with this ID is retained, `enqueue` returns
                that job if it has the same task and arguments and was not cancelled. Otherwise it raises
                `InvalidRequest`. For `enqueue_many`, this is the batch's ID.
            debounce: A delay that restarts with every call. The call replaces the waiting job with the same
                `id`, or else the same unique key, or else the same arguments. If that job has already
                started, the task runs once more.
            keep_existing: Return the task's job or batch with this `id` even if it has different arguments or
                was cancelled.
            after_commit: In a Django transaction, a job goes through the outbox by default. `False` sends it
                immediately. `True` sends it after the commit, and loses it if that fails. For a non-default
                database, pass its connection or alias.
            outbox: A Django connection, or a SQLAlchemy session or connection. The job is stored in its
                transaction, and workers relay it after the commit.

        Raises:
            TypeError: More than one of `delay`, `at` and `debounce` is set.
            ValueError: `id` is invalid, or `at` has no time zone.
            InvalidConfig: `queue`, `after_commit` or `outbox` is invalid, or the last two are combined.
        """
        deferral = self._deferral
        if after_commit is not None or outbox is not None:
            deferral = deferral_of(self._task.app, after_commit, outbox)
        options = {
            "delay": delay,
            "at": at,
            "ttl": ttl,
            "priority": priority,
            "queue": queue,
            "id": id,
            "debounce": debounce,
            "keep_existing": keep_existing,
        }
        changes: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
        bound = Bound(self._task, replace(self._options, **changes), deferral)
        if queue is not None:
            _check_one_queue(self._task, queue)
        return bound

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Create a job that runs the task with these arguments.

        The job is on disk when this returns, unless it waits for a database transaction. If the call times
        out, the job may still have been created, so set `using(id=…)` on a call that you might repeat. In a
        coroutine, use `aenqueue`.

        Args:
            *args: Positional arguments for the task's function.
            **kwargs: Keyword arguments for the task's function.

        Returns:
            A handle for the job. If `id`, `unique` or `debounce` matches an existing job, the handle refers
            to that job and `Job.is_new` is `False`.

        Raises:
            InvalidArguments: The arguments do not match the function's signature or annotations, would not
                arrive as they are, or are too large.
            InvalidRequest: The `id` from `using` was used for other work, or its job was cancelled.
            ClusterUnavailable: No broker is reachable. Other errors from sending a record can be raised too.

        Example:
            ```python
            job = add.enqueue(1, 2)
            later = add.using(delay=3600).enqueue(3, 4)
            print(job.result(timeout=30), later.info().state)
            ```

            ```text
            3 scheduled
            ```
        """
        return self.submit(self._call(args, kwargs))

    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Create a job that runs the task with these arguments.

        The job is on disk when this returns, unless it waits for a database transaction. If the call times
        out, the job may still have been created, so set `using(id=…)` on a call that you might repeat.

        Args:
            *args: Positional arguments for the task's function.
            **kwargs: Keyword arguments for the task's function.

        Returns:
            A handle for the job. If `id`, `unique` or `debounce` matches an existing job, the handle refers
            to that job and `Job.is_new` is `False`.

        Raises:
            InvalidArguments: The arguments do not match the function's signature or annotations, would not
                arrive as they are, or are too large.
            InvalidRequest: The `id` from `using` was used for other work, or its job was cancelled.
            ClusterUnavailable: No broker is reachable. Other errors from sending a record can be raised too.
        """
        call = self._call(args, kwargs)
        noted = named(call.id) if self._options.id else await abegin(self._note_of(call))
        call = as_noted(call, noted)
        if noted.earlier is not None:
            return job_of(self._task.app, call, noted.earlier, is_sent=False)
        if deferral := await adefault_deferral(self._task) if self._deferral is None else self._deferral:
            deferred = self._deferred([call], deferral, noted)
            await deferral.aadd(deferred)
            return deferred.jobs[0]
        session = self._task.app.session
        work = self._submit(call, noted)
        if self._options.id or noted.is_repeatable:  # as in `submit`
            return self._job(call, await session.acall(partial(noted.send, work)))
        enqueued = await session.aenqueue(call, work)
        noted.note(*enqueued)
        return self._job(call, enqueued)

    def submit(self, call: TaskCall) -> Job[R]:
        # Adapters call this with the call of a prepared job.
        noted = named(call.id) if self._options.id else begin(self._note_of(call))
        call = as_noted(call, noted)
        if noted.earlier is not None:
            return job_of(self._task.app, call, noted.earlier, is_sent=False)
        if deferral := default_deferral(self._task) if self._deferral is None else self._deferral:
            deferred = self._deferred([call], deferral, noted)
            deferral.add(deferred)
            return deferred.jobs[0]
        session = self._task.app.session
        work = self._submit(call, noted)
        if self._options.id or noted.is_repeatable:  # a job may have this id, so the fast path cannot send it
            return self._job(call, session.call(partial(noted.send, work)))
        enqueued = session.enqueue(call, work)
        noted.note(*enqueued)
        return self._job(call, enqueued)

    def _note_of(self, call: TaskCall) -> Note | None:
        """Return the note of a job without a chosen id, if a body enqueues it."""
        job = running_body()
        if job is None:
            return None
        return job._sent().prepared.get(call.id) or note_of_jobs(self._task.app, [call])  # noqa: SLF001 - not for users

    @property
    def _keeps_existing(self) -> bool:
        return self._options.id is not None and (self._options.keep_existing or is_replay())

    def prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> Prepared:
        """Validate the arguments and assign a job ID, without enqueueing anything.

        Pass the result to `App.send` or `Schedules.set`. A `delay` is measured from this call.

        Args:
            *args: Positional arguments for the task's function.
            **kwargs: Keyword arguments for the task's function.

        Raises:
            InvalidArguments: The arguments do not match the function's signature or annotations, or are too
                large.
            InvalidConfig: `after_commit` or `outbox` was set with `using`.
        """
        call = self._call(args, kwargs)
        is_sent_later = self._options.id is None and not self._deferral
        if is_sent_later and (job := running_body()) and (note := self._note_of(call)):
            job._sent().keep_prepared(note)  # noqa: SLF001 - not for users
            call = as_noted(call, note)
        return self._prepared(call)

    def _prepared(self, call: TaskCall) -> Prepared:
        if self._deferral:
            raise InvalidConfig(
                key="using", reason="after_commit= and outbox= are for the calls that enqueue"
            )
        is_named = self._options.id is not None
        prepared = Prepared(self._task.app.name, call, is_named=is_named, keeps_existing=self._keeps_existing)
        if self._deferral is None:  # not a field: whoever sends a stored job is a relay, which must not wait
            prepared.__dict__["task"] = self._task
        return prepared

    def later(self, /, *args: P.args, **kwargs: P.kwargs) -> Prepared:
        """Build a call for another job or a batch to start later.

        Pass the result to `current().call`, `current().call_many` or `current().continue_as`, or as `then=`
        to `enqueue_many`. For `then=`, a `delay` is measured from the end of the batch.

        Args:
            *args: Positional arguments for the task's function.
            **kwargs: Keyword arguments for the task's function.

        Raises:
            InvalidArguments: The arguments do not match the function's signature or annotations, or are too
                large.
            InvalidConfig: `id`, `at`, `debounce`, `after_commit` or `outbox` was set with `using`.
        """
        options = self._options
        has_time_of_its_own = options.at is not None or options.debounce is not None
        if options.id is not None or has_time_of_its_own:
            reason = "another job or a batch starts it, so it cannot have id=, at= or debounce="
            raise InvalidConfig(key="then", reason=reason)
        return self._prepared(self._call(args, kwargs))

    def enqueue_many(
        self, calls: Iterable[Arguments], *, then: Prepared | None = None, errors: Errors = "wait"
    ) -> Batch[R]:
        """Create a batch with one job for each set of arguments.

        All arguments are validated before any job is sent. If the call fails with a cluster error, some of
        the jobs may still run, but `then` runs only if all were sent.

        With `using(id=…)`, the call is safe to repeat and sends only the missing jobs. In a coroutine,
        use `aenqueue_many`.

        Args:
            calls: For each job, a tuple of positional arguments or a dict of keyword arguments.
            then: A callback job from `other.later(…)`, which runs once, when all jobs are done. Their results
                are retained for it for at least 30 days.
            errors: How a job that finishes without a result affects `then`. With `"wait"`, it blocks `then`
                until it is retried and succeeds. With `"collect"`, it counts as finished.

        Returns:
            A handle for the batch, with its jobs in the order of `calls`.

        Raises:
            InvalidArguments: An item of `calls` does not match the function's signature or annotations.
            InvalidConfig: `errors` is invalid, `debounce` is set, or `then` belongs to another app or to a
                `unique` task.
            InvalidRequest: A batch with this ID exists and has other jobs or was cancelled. With
                `keep_existing`, only if it belongs to another task, or has other jobs and was only partly
                sent.
        """
        members, note = self._members(calls, then, errors)
        noted = begin(note)
        planned = self._planned(members, then, errors, noted)
        deferral = default_deferral(self._task) if self._deferral is None else self._deferral
        if noted.earlier is not None or not deferral:
            return self._task.app.session.call(self._submit_many(planned, noted))
        deferred, batch = self._deferred_many(planned, deferral, noted)
        if deferred.prepared:
            deferral.add(deferred)
        return batch

    async def aenqueue_many(
        self, calls: Iterable[Arguments], *, then: Prepared | None = None, errors: Errors = "wait"
    ) -> Batch[R]:
        """Create a batch with one job for each set of arguments.

        All arguments are validated before any job is sent. If the call fails with a cluster error, some of
        the jobs may still run, but `then` runs only if all were sent.

        With `using(id=…)`, the call is safe to repeat and sends only the missing jobs.

        Args:
            calls: For each job, a tuple of positional arguments or a dict of keyword arguments.
            then: A callback job from `other.later(…)`, which runs once, when all jobs are done. Their results
                are retained for it for at least 30 days.
            errors: How a job that finishes without a result affects `then`. With `"wait"`, it blocks `then`
                until it is retried and succeeds. With `"collect"`, it counts as finished.

        Returns:
            A handle for the batch, with its jobs in the order of `calls`.

        Raises:
            InvalidArguments: An item of `calls` does not match the function's signature or annotations.
            InvalidConfig: `errors` is invalid, `debounce` is set, or `then` belongs to another app or to a
                `unique` task.
            InvalidRequest: A batch with this ID exists and has other jobs or was cancelled. With
                `keep_existing`, only if it belongs to another task, or has other jobs and was only partly
                sent.
        """
        members, note = self._members(calls, then, errors)
        noted = await abegin(note)
        planned = self._planned(members, then, errors, noted)
        deferral = await adefault_deferral(self._task) if self._deferral is None else self._deferral
        if noted.earlier is not None or not deferral:
            return await self._task.app.session.acall(self._submit_many(planned, noted))
        deferred, batch = self._deferred_many(planned, deferral, noted)
        if deferred.prepared:
            await deferral.aadd(deferred)
        return batch

    def _call(self, args: Sequence[Any], kwargs: Mapping[str, Any], job_id: str = "") -> TaskCall:
        """Check the arguments, and return the message of a job. Raises InvalidArguments.

        The job's id is the one from `using(id=…)`, or else `job_id`, or else a new one.
        """
        task = self._task
        arguments, shape = task.signature.encode(args, kwargs)
        now_ms = task.app.session.now_ms()
        call = call_of(
            task.info,
            arguments,
            self._options,
            job_id or new_id(),
            now_ms,
            bytes_max=task.app.value_bytes_max,
        )
        if shape is not NULL:
            call = structs.replace(call, shape=shape)
        has_new_id = not (job_id or self._options.id)
        if call.key and has_new_id:
            call = structs.replace(call, id=beside_key(call.id, call.key))
        elif call.order and has_new_id:
            call = structs.replace(call, id=beside_fifo(call.id, call.order))
        # What a job or a worker's process enqueues continues accepted work, and may use a disk's reserve.
        if (sender := running_job.get()) is not None or task.app._only_works:  # noqa: SLF001 - it is not for programs
            is_chained = sender is not None and sender.message.task == call.task
            call = structs.replace(call, is_follow_up=True, is_chained=is_chained)
        task.slot_of(call)  # arguments that do not fit a limit's template raise here, and not in the worker
        return call

    def _submit(self, call: TaskCall, noted: Once) -> Work[Enqueued]:
        """Return the work that enqueues one job on the normal path."""
        return partial(
            Jobs.enqueue,
            call=call,
            is_named=self._options.id is not None,
            is_stored=noted.is_repeatable,
            keeps_existing=self._keeps_existing,
        )

    def _job(self, call: TaskCall, job: Enqueued) -> Job[R]:
        return job_of(self._task.app, call, job)

    def _deferred(
        self,
        calls: Sequence[TaskCall],
        deferral: Deferral,
        noted: Once,
        then: TaskCall | None = None,
        batch: Record | None = None,
    ) -> Deferred:
        """Return jobs for the deferral to hold back. `then` and `batch` are those of a batch's members."""
        app = self._task.app
        is_named = self._options.id is not None and batch is None
        keeps = self._keeps_existing or (noted.is_repeatable and batch is not None)
        prepared = [Prepared(app.name, call, then, is_named, batch, keeps) for call in calls]
        return Deferred(app, prepared, noted, is_coming=deferral.is_outbox)

    def _deferred_many(self, planned: Planned, deferral: Deferral, noted: Once) -> tuple[Deferred, Batch[R]]:
        """Return the jobs of a batch for the deferral to hold back, and the batch's handle."""
        record, calls, then = planned
        if then is None:
            continuation = self._deferred([], deferral, noted, None, record)
            then_job = None
        else:
            continuation = self._deferred([then], deferral, noted, None, record)
            then_job = continuation.jobs[0]
        if calls:  # each member carries the continuation
            deferred = self._deferred(calls, deferral, noted, then, record)
        else:
            deferred = continuation
        members = deferred.jobs[: len(calls)]
        return deferred, batch_of(
            self._task.app, record, members, then_job, is_new=None if record.name and calls else True
        )

    def _members(
        self, items: Iterable[Arguments], then: Prepared | None, errors: Errors
    ) -> tuple[list[TaskCall], Note | None]:
        """Check all that `enqueue_many` was given. Returns the messages, and their note in a body."""
        app = self._task.app
        if errors not in ("wait", "collect"):
            raise InvalidConfig(key="errors", reason=f"{errors!r} is not 'wait' or 'collect'")
        if self._options.debounce is not None:
            raise InvalidConfig(key="using", reason="debounce= is for single jobs")
        if then is not None:
            is_of_this_app = isinstance(then, Prepared) and then.app_name == app.name
            if not is_of_this_app or then.call.key:
                reason = f"must be `task.later(…)` of a task of app {app.name} that is not unique"
                raise InvalidConfig(key="then", reason=reason)
        calls = [self._member(item, index) for index, item in enumerate(items)]
        if self._options.id is not None or running_body() is None:
            return calls, None
        return calls, note_of_jobs(app, [*calls, then.call] if then else calls, batch=new_id())

    def _planned(self, calls: list[TaskCall], then: Prepared | None, errors: Errors, noted: Once) -> Planned:
        return plan(
            calls,
            then.call if then else None,
            name=noted.id if noted.is_repeatable else self._options.id or "",
            collects=errors == "collect",
            token=noted.id or new_id(),
            now_ms=noted.at_ms or self._task.app.session.now_ms(),
        )

    def _submit_many(self, planned: Planned, noted: Once) -> Work[Batch[R]]:
        """Return the work that enqueues a batch, or finds the earlier batch with the same id."""
        keeps_existing = self._keeps_existing or noted.is_repeatable

        async def submit(jobs: Jobs) -> Batch[R]:
            app = self._task.app
            if noted.earlier is not None:
                record = planned.record
                pairs = zip(await jobs_in(jobs.port, record, range(record.size)), planned.calls, strict=True)
                members = [Job[R](app, job, record.lane, is_new=job == call.id) for job, call in pairs]
                return batch_of(app, record, members, is_new=True)
            record, enqueued = await enqueue_batch(jobs, planned)
            # `enqueue_batch` has compared the tasks if both records have their aliases.
            is_compared = record.aliases is not None and planned.record.aliases is not None
            # An earlier batch may name this task by an alias. One without members names no task.
            has_other_name = record.task not in ("", planned.record.task)
            if has_other_name and not is_compared and app.find_task(record.task) is not self._task:
                raise InvalidRequest(reason=f"batch {record.name} exists, with jobs of {record.task}")
            if not keeps_existing:
                check_same_work(record, planned.record)
            members = [Job[R](app, job.id, record.lane, is_new=job.is_new) for job in enqueued]
            noted.note(record.id, True)
            return batch_of(app, record, members, is_new=record.token == planned.record.token)

        return submit

    def _member(self, item: Arguments, index: int) -> TaskCall:
        """Return the call for one item of `enqueue_many`. Raises InvalidArguments."""
        if not isinstance(item, tuple | list | Mapping):
            reason = f"item {index} is {type(item).__name__}, not a tuple such as (value,) or a dict"
            raise InvalidArguments(task=self._task.name, reason=reason)
        args, kwargs = ((), item) if isinstance(item, Mapping) else (item, {})
        try:
            return self._call(args, kwargs, "member")  # that saves making an id, since `plan` gives it one
        except InvalidArguments as error:
            raise InvalidArguments(
                task=error.task, argument=error.argument, reason=f"in item {index}: {error.reason}"
            ) from None


class Task(Bound[P, R]):
    """A function that workers run, as returned by `@app.task`.

    `enqueue` creates a job, and `using` sets per-job options. Calling the task runs the function directly,
    without a job.
    """

    is_bulk = False

    def __init__(self, app: App, function: Callable[P, Any], options: TaskOptions) -> None:
        super().__init__(self, _PLAIN)
        if not (inspect.isfunction(function) or inspect.ismethod(function)):
            raise TypeError(f"a task must be a function, not {type(function).__name__}")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{function.__qualname__} is a generator, so calling it runs nothing")
        update_wrapper(self, function, updated=())
        self.app = app
        self.function: Callable[P, Any] = function
        self.settings = settings_of(function, default_name(function), in_zone(options, app._timezone))  # noqa: SLF001 - it is not for programs
        self.name = self.settings.info.name
        """The name that identifies the task to workers."""
        self._lane = lane_of(self.settings.info)
        self.is_async = inspect.iscoroutinefunction(
            inspect.unwrap(function, stop=inspect.iscoroutinefunction)
        )

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        result: R = self.function(*args, **kwargs)
        return result

    def __repr__(self) -> str:
        return f"<Task {self.name} of {self.app.name}>"

    def __reduce__(self) -> str:
        return self.function.__qualname__  # pickle stores a task by its name, as it does a function

    @cached_property
    def signature(self) -> Signature:
        """Converts arguments and results. It is made at first use, when the annotated classes exist."""
        return Signature(
            self.name, self.function, is_strict=self.settings.is_strict, bytes_max=self.app.value_bytes_max
        )

    @cached_property
    def info(self) -> TaskInfo:
        return structs.replace(self.settings.info, parameters=self.signature.parameters)

    def slot_of(self, call: TaskCall) -> KeyLimit | None:
        """Return the task's limit with this job's key in it, or None. Raises InvalidArguments."""
        limit = self.settings.limit
        if limit is None:
            return None
        # The key has the task's oldest name, so that releases before and after a renaming share the limit.
        first_name = (*self.info.aliases, self.name)[0]
        return limit._replace(key=key_of(self.info, limit.key, bytes(call.arguments), first_name))


class AsyncTask(Task[P, R]):
    """For type checkers: a task that is an `async def`, so that calling it gives a coroutine."""

    if TYPE_CHECKING:

        def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]: ...  # type: ignore[override] # that is its purpose


def _check_one_queue(task: Task[Any, Any], queue: str) -> None:
    info = task.settings.info
    is_limited = task.settings.limit is not None or info.rate is not None
    if is_limited and queue != info.queue:
        reason = (
            f"limit= and rate= of {task.name} are counted per queue, so its jobs have to stay in"
            f" {info.queue!r}."
            " Use priority= for urgent jobs, or define another task for another queue"
        )
        raise InvalidConfig(key="queue", reason=reason)


def declaration_of(task: Task[Any, Any], *, has_outbox: bool = False) -> Declaration:
    """Return what a worker publishes about a task, for callers that lack its code."""
    schemas = (Raw(task.signature.schema()),)
    info = structs.asdict(task.info)
    settings = task.settings
    return Declaration(
        **info,
        schemas=schemas,
        has_outbox=has_outbox,
        is_graceful=settings.is_graceful,
        has_lock=settings.has_lock,
    )


def default_name(function: Callable[..., Any]) -> str:
    """Return `module.function`. A script has the name under which a worker imports it."""
    module = function.__module__
    if module in ("__main__", "__mp_main__"):
        main = sys.modules.get(module)
        spec = getattr(main, "__spec__", None)
        path = function.__globals__.get("__file__")
        if spec is not None:  # started with `python -m`
            module = spec.name
        elif path:
            module = Path(path).stem
        else:
            module = "main"
    if "<locals>" in function.__qualname__:
        return f"{module}.{function.__name__}"
    return f"{module}.{function.__qualname__}"

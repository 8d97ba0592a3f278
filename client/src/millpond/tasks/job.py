"""The handles of a job and of a batch. They hold only ids, and ask the backend at each call.

Each method wraps a rule from `tasks._rules` in a `Work`, and has the app's session run it. Only `result` can
also take the fast path (rule N6). `task`, `app`, `deferral` and `context` make the handles.

`make docs` copies the docstring of each coroutine here from its blocking method. Edit that one.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from msgspec import Raw, json

from millpond._jobs.backend_types import Stored
from millpond._jobs.call import TaskCall
from millpond._jobs.status import JobInfo, State, Status, View, failure_of
from millpond.tasks._advice import missing_attribute
from millpond.tasks._body_sends import abegin_message, begin_message, signal_once, yes_or_no
from millpond.tasks._output import JobOutput
from millpond.tasks._raised import running_job
from millpond.tasks._rules.batches import Record, cancel_batch, count_states, find_batch, jobs_in
from millpond.tasks._rules.deadlocks import Waiter, check_wait
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.tasks._rules.reasons import ERROR_CHARACTERS_MAX
from millpond.tasks._rules.waiting import job_of_edit, view_if_done, wait, wait_for_all
from millpond.tasks._steps.sending.sends import Once
from millpond.tasks._values.storing import sent_to_job
from millpond.tasks.session import Work, new_id
from millpond.wire.durations import Duration
from millpond.wire.errors import OperationTimeout

if TYPE_CHECKING:
    from millpond._transport.tables.fast_keys import FastRead
    from millpond.tasks.app import App

R = TypeVar("R")
T = TypeVar("T")


class Job(Generic[R]):
    """A handle for one invocation of a task.

    Get one from `task.enqueue` or `App.job`. Its methods raise `UnknownJob` if the job does not exist or is
    no longer retained. Each method has a version for coroutines with the prefix `a`, such as `aresult`.
    """

    __slots__ = (
        "_app",
        "_check_commit",
        "_edits",
        "_find_is_new",
        "_is_new",
        "_lane",
        "_sent",
        "id",
        "is_coming",
    )

    def __init__(
        self,
        app: App,
        job: str,
        lane: str | None = None,
        *,
        is_new: bool = False,
        edits: str = "",
        sent: TaskCall | None = None,
    ) -> None:
        self._check_commit: Callable[[], object] = bool
        """Raises if the job waits for the commit of the caller's own transaction."""
        self._sent = sent
        """The job's message, if this process has sent it. While the job has no status, a command then need
        not search its queue.
        """
        self._edits = edits
        """For a debounced call: the key or the id by which it is debounced. If the call has found a running
        job, it gets a job of its own only after that one's end.
        """
        self._app = app
        self._lane = lane
        """The lane of the job's message, if that is known."""
        self.id = job
        """The job's ID. Pass it to `app.job` to get the job in any process."""
        self._is_new = is_new
        self._find_is_new: Callable[[Job[R]], bool] | None = None
        """Set while `_is_new` is only a guess, since the call may be a duplicate and is not sent yet."""
        # Whether the job may not be sent yet, as in an outbox. `result` then also waits for that.
        self.is_coming = False

    if not TYPE_CHECKING:  # so that type checkers still find wrong names
        __getattr__ = missing_attribute

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self._app.name}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Job) and (self._app, self.id) == (other._app, other.id)

    def __hash__(self) -> int:
        return hash(self.id)

    @property
    def is_new(self) -> bool:
        """Whether `enqueue` created this job, and did not match it by `id=`, `unique=` or `debounce=`.

        For a call with one of those options in a transaction, this is known only once the job is sent. Until
        then it raises as `info` does. If a worker sends a call with `id=` from an outbox, it always raises
        `InvalidRequest`.
        """
        return self._is_new if self._find_is_new is None else self._find_is_new(self)

    def result(self, timeout: Duration | None = None) -> R:
        """Wait for the job to finish, including any retries, and return its result.

        The wait continues through a failover or an outage. A process keeps in memory only the results that it
        requests. In a coroutine, use `aresult`.

        Args:
            timeout: Seconds to wait. `None` waits indefinitely for the job, but only one minute for an
                unreachable cluster to recover.

        Returns:
            The task's return value, as its annotated type. If this process has not imported the task, it is
            returned as plain JSON values.

        Raises:
            JobFailed: The job failed, was cancelled or expired.
            OperationTimeout: The job did not finish within `timeout`, and is unaffected. This is a
                `TimeoutError`.
            UnknownJob: The job does not exist, or is no longer retained.
            InvalidRecord: The result cannot be restored as the task returned it.
            InvalidRequest: The job waits for the commit of this thread's Django transaction.
            Deadlock: The caller is a job, and this job waits for the caller or its `order` value.

        Example:
            ```python
            job_id = add.enqueue(1, 2).id
            print(app.job(job_id).result(timeout=30))  # works in any process
            ```

            ```text
            3
            ```
        """
        waiting = self._waiting(timeout)
        view = None
        spent_s = 0.0
        fast = self._fast_read(timeout)
        if fast is not None:
            fast.run()
            view = self._view_if_done(fast)
            spent_s = fast.spent_s
        return self._result_of(view or self._app.session.wait(waiting, timeout, spent_s), timeout)

    async def aresult(self, timeout: Duration | None = None) -> R:
        """Wait for the job to finish, including any retries, and return its result.

        The wait continues through a failover or an outage. A process keeps in memory only the results that it
        requests.

        Args:
            timeout: Seconds to wait. `None` waits indefinitely for the job, but only one minute for an
                unreachable cluster to recover.

        Returns:
            The task's return value, as its annotated type. If this process has not imported the task, it is
            returned as plain JSON values.

        Raises:
            JobFailed: The job failed, was cancelled or expired.
            OperationTimeout: The job did not finish within `timeout`, and is unaffected. This is a
                `TimeoutError`.
            UnknownJob: The job does not exist, or is no longer retained.
            InvalidRecord: The result cannot be restored as the task returned it.
            InvalidRequest: The job waits for the commit of this thread's Django transaction.
            Deadlock: The caller is a job, and this job waits for the caller or its `order` value.
        """
        waiting = self._waiting(timeout)
        view = None
        spent_s = 0.0
        fast = self._fast_read(timeout)
        if fast is not None:
            await fast.arun()
            view = self._view_if_done(fast)
            spent_s = fast.spent_s
        return self._result_of(view or await self._app.session.await_(waiting, timeout, spent_s), timeout)

    def _fast_read(self, timeout: Duration | None) -> FastRead | None:
        """Prepare a wait on the fast path (rule N6). Only a job that this process has sent can take it."""
        session = self._app.session
        is_in_job = running_job.get() is not None  # it has to search for deadlocks meanwhile
        if self._sent is None or is_in_job or (fast_path := session.fast_path) is None:
            return None
        seconds = session.seconds_of(timeout)
        if seconds == 0:
            return None
        return fast_path.waiting(self.id, seconds or math.inf)

    def _view_if_done(self, fast: FastRead) -> View | None:
        """Return the job if the fast path has found it done. Anything else is left to the normal path."""
        entry = fast.finish()
        if entry is None or not entry.version:
            return None
        return view_if_done(Stored(entry.value, entry.version), self._app.session.now_ms())

    def _waiting(self, timeout: Duration | None) -> Work[View]:
        """Return the work that waits for the job's end on the normal path. Its timeout counts from now."""
        self._check_commit()
        planned_ms = self._app.session.until_ms(timeout)
        waiter = _waiter(self._app, timeout)

        async def waiting(jobs: Jobs) -> View:
            until_ms = planned_ms
            if timeout is None:
                until_ms = await _skip_sleeps(self._app, jobs, [self.id], waiter)
            if self._is_edit:
                job = await self._job_of_edit(timeout, jobs, until_ms)
                return await wait(jobs, job, self._lane, until_ms)
            return await wait(jobs, self.id, self._lane, until_ms, is_coming=self.is_coming, waiter=waiter)

        return waiting

    @property
    def _is_edit(self) -> bool:
        """Whether this is a debounced call that has found another job."""
        return bool(self._edits) and not self._is_new

    async def _job_of_edit(self, timeout: Duration | None, jobs: Jobs, until_ms: int | None) -> str:
        """Wait for the job that runs with this debounced call's arguments. Raises OperationTimeout."""
        job = await job_of_edit(jobs, self.id, until_ms)
        if job is None:
            timeout_s = self._app.session.seconds_of(timeout) or 0.0
            raise OperationTimeout(what=f"job {self.id}", timeout=timeout_s)
        return job

    def _result_of(self, view: View, timeout: Duration | None) -> R:
        result: R = result_of(self._app, view.status, timeout)
        return result

    def _doing(self, rule: Callable[[Jobs, str, str | None], Awaitable[T]]) -> Work[T]:
        """Return the work that applies a method of `Jobs` to this job's id and lane."""
        self._check_commit()

        async def work(jobs: Jobs) -> T:
            job = self.id
            if self._is_edit:  # the debounced call may have got a job of its own by now
                status = await jobs.read(job)
                if status is not None and status.owned is not None:
                    job = status.owned.successor or job
            return await rule(jobs, job, self._lane)

        return work

    def output(self, *, after: str | None = None, timeout: Duration | None = None) -> JobOutput:
        """Stream the items that the job emits with `Current.emit`.

        Args:
            after: The `cursor` of the last item already read. `None` reads from the beginning.
            timeout: Maximum seconds to wait for each item. `None` waits indefinitely for the job, but only
                one minute for an unreachable cluster to recover.

        Returns:
            An iterator of `OutputItem` objects, for `for` or `async for`. It yields items as they arrive, and
            ends when the job has finished.
        """
        self._check_commit()
        return JobOutput(
            self._app.session,
            self.id,
            after,
            timeout,
            lane=self._lane,
            is_coming=self.is_coming,
            find_job=partial(self._job_of_edit, timeout) if self._is_edit else None,
        )

    def aoutput(self, *, after: str | None = None, timeout: Duration | None = None) -> JobOutput:
        return self.output(after=after, timeout=timeout)

    def info(self, *, all_results: bool = False) -> JobInfo:
        """Return the job's current status, without waiting for it to finish.

        Args:
            all_results: Whether to include every step result. Otherwise, results over 1 kB are omitted once
                the job's steps have stored more than 1 MiB.

        Returns:
            The job's state, attempts, errors, progress, timestamps and steps, and why it is waiting.
        """
        return self._app.session.call(self._describing(all_results), repeats=True)

    async def ainfo(self, *, all_results: bool = False) -> JobInfo:
        """Return the job's current status, without waiting for it to finish.

        Args:
            all_results: Whether to include every step result. Otherwise, results over 1 kB are omitted once
                the job's steps have stored more than 1 MiB.

        Returns:
            The job's state, attempts, errors, progress, timestamps and steps, and why it is waiting.
        """
        return await self._app.session.acall(self._describing(all_results), repeats=True)

    def _describing(self, all_results: bool) -> Work[JobInfo]:
        return self._doing(partial(Jobs.info, all_results=all_results))

    def cancel(self, *, force: bool = False) -> State:
        """Cancel the job.

        A job that has begun its steps can be in any unfinished state until it has
        undone its steps. It finishes as `done` if its last step was already running.

        A cancelled job whose `attempts` is 0 never ran.

        Args:
            force: Whether to cancel the job without letting it undo its steps, which needs no worker.

        Returns:
            The resulting state: `"cancelled"`, or the final state that the job already had. It is `"running"`
            if the task's function has not stopped within two seconds; the job is then cancelled when the
            function stops.
        """
        return self._app.session.call(self._cancelling(force))

    async def acancel(self, *, force: bool = False) -> State:
        """Cancel the job.

        A job that has begun its steps can be in any unfinished state until it has
        undone its steps. It finishes as `done` if its last step was already running.

        A cancelled job whose `attempts` is 0 never ran.

        Args:
            force: Whether to cancel the job without letting it undo its steps, which needs no worker.

        Returns:
            The resulting state: `"cancelled"`, or the final state that the job already had. It is `"running"`
            if the task's function has not stopped within two seconds; the job is then cancelled when the
            function stops.
        """
        return await self._app.session.acall(self._cancelling(force))

    def _cancelling(self, force: bool) -> Work[State]:
        return self._doing(partial(Jobs.cancel, sent=self._sent, force=bool(force)))

    def retry(self, *, from_step: str | None = None) -> State:
        """Run a failed, cancelled or expired job again, with the same ID and a fresh set of retries.

        Steps keep their stored outcomes. A child job that ended without a result runs again too, unless this
        job caught that failure and continued. Without `from_step`, a job that is `"retrying"` or snoozed
        skips the rest of its delay, and any other unfinished job is left unchanged.

        Args:
            from_step: The name of a step. Its outcome and those of all later steps are discarded, so they run
                again.

        Returns:
            The job's resulting state.

        Raises:
            InvalidRequest: The job has succeeded, or another unfinished job holds its unique key. With
                `from_step`, also if the job is unfinished or has no such step.
        """
        return self._app.session.call(self._doing(partial(Jobs.retry, step=from_step))).state

    async def aretry(self, *, from_step: str | None = None) -> State:
        """Run a failed, cancelled or expired job again, with the same ID and a fresh set of retries.

        Steps keep their stored outcomes. A child job that ended without a result runs again too, unless this
        job caught that failure and continued. Without `from_step`, a job that is `"retrying"` or snoozed
        skips the rest of its delay, and any other unfinished job is left unchanged.

        Args:
            from_step: The name of a step. Its outcome and those of all later steps are discarded, so they run
                again.

        Returns:
            The job's resulting state.

        Raises:
            InvalidRequest: The job has succeeded, or another unfinished job holds its unique key. With
                `from_step`, also if the job is unfinished or has no such step.
        """
        return (await self._app.session.acall(self._doing(partial(Jobs.retry, step=from_step)))).state

    def signal(self, name: str, value: Any = None) -> bool:
        """Send a value to the job's `Current.wait` call with the same name.

        The signal is on disk when this returns. If the job has not reached the wait yet, the signal is kept
        until it does. A later signal with the same name replaces it, until the wait has accepted one.

        Args:
            name: The name that the job passes to `wait`.
            value: The value for `wait` to return. It is serialized as JSON.

        Returns:
            `False` if the wait has already accepted a different value, otherwise `True`.

        Raises:
            InvalidRequest: The wait has timed out, or the job has finished without this signal.
            InvalidRecord: The value cannot be serialized as JSON.
            RecordTooLarge: The value exceeds the app's `value_bytes_max`.
        """
        return self._app.session.call(self._signalling(name, value), repeats=True)

    async def asignal(self, name: str, value: Any = None) -> bool:
        """Send a value to the job's `Current.wait` call with the same name.

        The signal is on disk when this returns. If the job has not reached the wait yet, the signal is kept
        until it does. A later signal with the same name replaces it, until the wait has accepted one.

        Args:
            name: The name that the job passes to `wait`.
            value: The value for `wait` to return. It is serialized as JSON.

        Returns:
            `False` if the wait has already accepted a different value, otherwise `True`.

        Raises:
            InvalidRequest: The wait has timed out, or the job has finished without this signal.
            InvalidRecord: The value cannot be serialized as JSON.
            RecordTooLarge: The value exceeds the app's `value_bytes_max`.
        """
        return await self._app.session.acall(self._signalling(name, value), repeats=True)

    def _signalling(self, name: str, value: Any) -> Work[bool]:
        bytes_max = self._app.value_bytes_max
        encoded, shape = sent_to_job(value, bytes_max)
        send = partial(Jobs.signal, name=name, value=encoded, shape=shape, bytes_max=bytes_max)
        return signal_once(self._doing(partial(send, sent=self._sent)), self.id, name, bytes(encoded))

    def send_message(self, channel: str, value: Any = None, *, idempotency_key: str | None = None) -> bool:
        """Append a message to one of the job's channels.

        The message is on disk when this returns. Each `Current.receive_message` call consumes the channel's
        next message.

        Args:
            channel: The channel name that the job passes to `receive_message`.
            value: The message. It is serialized as JSON.
            idempotency_key: A key that makes the call safe to repeat. A second message with the same key on
                this channel is not added.

        Returns:
            `False` if the channel has already received this `idempotency_key`, otherwise `True`.

        Raises:
            InvalidRequest: The job has finished, has too many unread messages, or has received this key with
                a different value.
            RecordTooLarge: The value exceeds the app's `value_bytes_max`.
        """
        sent = sent_to_job(value, self._app.value_bytes_max)
        noted = begin_message(self.id, channel, sent[0], idempotency_key)
        return self._app.session.call(self._sending(channel, sent, idempotency_key, noted), repeats=True)

    async def asend_message(
        self, channel: str, value: Any = None, *, idempotency_key: str | None = None
    ) -> bool:
        """Append a message to one of the job's channels.

        The message is on disk when this returns. Each `Current.receive_message` call consumes the channel's
        next message.

        Args:
            channel: The channel name that the job passes to `receive_message`.
            value: The message. It is serialized as JSON.
            idempotency_key: A key that makes the call safe to repeat. A second message with the same key on
                this channel is not added.

        Returns:
            `False` if the channel has already received this `idempotency_key`, otherwise `True`.

        Raises:
            InvalidRequest: The job has finished, has too many unread messages, or has received this key with
                a different value.
            RecordTooLarge: The value exceeds the app's `value_bytes_max`.
        """
        sent = sent_to_job(value, self._app.value_bytes_max)
        noted = await abegin_message(self.id, channel, sent[0], idempotency_key)
        work = self._sending(channel, sent, idempotency_key, noted)
        return await self._app.session.acall(work, repeats=True)

    def _sending(self, channel: str, sent: tuple[bytes, Raw], key: str | None, noted: Once) -> Work[bool]:
        send = partial(
            Jobs.send_message,
            channel=channel,
            value=sent[0],
            shape=sent[1],
            bytes_max=self._app.value_bytes_max,
            request=new_id(),
            idempotency_key=noted.id if noted.is_repeatable else key,
            keeps_existing=noted.is_repeatable,
        )
        return yes_or_no(noted, self._doing(partial(send, sent=self._sent)))


def job_of(app: App, call: TaskCall, job: Enqueued, *, is_sent: bool = True) -> Job[Any]:
    """Return the handle of the job that stands for a call. `is_sent`: the call is not held back
    for a commit.
    """
    edits = ""
    if call.is_debounced:
        edits = call.key or call.id
    is_own_message = is_sent and job.is_new and not call.needs_owner
    sent = call if is_own_message else None
    return Job(app, job.id, call.lane, is_new=job.is_new, edits=edits, sent=sent)


def _waiter(app: App, timeout: Duration | None) -> Waiter | None:
    """Return the running job, if it belongs to the app whose result it waits for."""
    job = running_job.get()
    if job is None or job._app.name != app.name:  # noqa: SLF001 - it is not for programs
        return None
    is_endless = timeout is None or app.session.seconds_of(timeout) is None
    return Waiter(job.message, new_id() if is_endless else "")


async def _skip_sleeps(app: App, jobs: Jobs, ids: Sequence[str], waiter: Waiter | None) -> int | None:
    """As `AppSession.skip_sleeps`. In tests that runs other jobs, which have to see this wait."""
    if waiter is not None and not app.session.has_real_time:
        await check_wait(jobs.port, waiter, ids)
    return await app.session.skip_sleeps(ids)


class Batch(Generic[R]):
    """A handle for the jobs of one `enqueue_many` call.

    It supports `len()`, and iterating over it yields each `Job`.
    """

    def __init__(
        self,
        app: App,
        jobs: Sequence[Job[R]],
        then: Job[Any] | None,
        *,
        collects: bool,
        lane: str | None = None,
        since_ms: int | None = None,
        record: Record | None = None,
        is_new: bool | None = False,
    ) -> None:
        self._record = record
        if record is not None:
            batch_id = record.name or record.id
        elif then is not None:  # a batch has the id of its continuation
            batch_id = then.id
        else:
            batch_id = ""
        self.id = batch_id
        """The batch's ID. Pass it to `app.batch` to get the batch in any process."""
        self._is_new = is_new
        """None if the batch has a chosen id and waits for a commit."""
        self._since_ms = since_ms
        self._app = app
        self._collects = collects
        self._lane = lane
        self.jobs = jobs
        """The batch's jobs, in the order in which their arguments were passed."""
        self.then = then
        """The callback job, or `None`. It is `scheduled` until the batch's jobs have finished."""

    @property
    def is_new(self) -> bool:
        """Whether `enqueue_many` created this batch, and did not match an existing one by `id=`.

        In a transaction, it raises as `Job.is_new` does.
        """
        return any(job.is_new for job in self.jobs) if self._is_new is None else self._is_new

    def __repr__(self) -> str:
        then = "" if self.then is None else f", then {self.then.id}"
        return f"<Batch of {len(self)} in {self._app.name}{then}>"

    def __len__(self) -> int:
        return len(self.jobs)

    def __iter__(self) -> Iterator[Job[R]]:
        return iter(self.jobs)

    def results(self, timeout: Duration | None = None) -> list[R]:
        """Wait for all jobs to finish, and return their results in order.

        In a coroutine, use `aresults`.

        Args:
            timeout: Seconds to wait for the whole batch. `None` waits indefinitely for the jobs, but only one
                minute for an unreachable cluster to recover.

        Returns:
            One result per job. With `errors="collect"`, a job without a result has a `JobFailed` in its
            place.

        Raises:
            JobFailed: A job failed, was cancelled or expired, and the batch does not have `errors="collect"`.
            OperationTimeout: The jobs did not all finish within `timeout`.
            Deadlock: The caller is a job, and one of these jobs waits for the caller or its `order` value.
        """
        return self._results_of(self._app.session.wait(self._waiting(timeout), timeout), timeout)

    async def aresults(self, timeout: Duration | None = None) -> list[R]:
        """Wait for all jobs to finish, and return their results in order.

        Args:
            timeout: Seconds to wait for the whole batch. `None` waits indefinitely for the jobs, but only one
                minute for an unreachable cluster to recover.

        Returns:
            One result per job. With `errors="collect"`, a job without a result has a `JobFailed` in its
            place.

        Raises:
            JobFailed: A job failed, was cancelled or expired, and the batch does not have `errors="collect"`.
            OperationTimeout: The jobs did not all finish within `timeout`.
            Deadlock: The caller is a job, and one of these jobs waits for the caller or its `order` value.
        """
        return self._results_of(await self._app.session.await_(self._waiting(timeout), timeout), timeout)

    def counts(self) -> dict[str, int]:
        """Count the batch's jobs by state.

        In a coroutine, use `acounts`.

        Returns:
            Counts under the keys `"unfinished"`, `"done"`, `"failed"`, `"cancelled"`, `"expired"` and
            `"unknown"`. A job is unknown, for example, once its `keep` period has passed.
        """
        return self._app.session.call(self._count, repeats=True)

    async def acounts(self) -> dict[str, int]:
        """Count the batch's jobs by state.

        Returns:
            Counts under the keys `"unfinished"`, `"done"`, `"failed"`, `"cancelled"`, `"expired"` and
            `"unknown"`. A job is unknown, for example, once its `keep` period has passed.
        """
        return await self._app.session.acall(self._count, repeats=True)

    def cancel(self) -> None:
        """Cancel the `then` job and all unfinished jobs in the batch.

        Existing jobs that the batch matched through `unique=` are not cancelled. If the call raises an error,
        repeat it. In a coroutine, use `acancel`.
        """
        self._check_commit()
        self._app.session.call(self._cancel)

    async def acancel(self) -> None:
        """Cancel the `then` job and all unfinished jobs in the batch.

        Existing jobs that the batch matched through `unique=` are not cancelled. If the call raises an error,
        repeat it.
        """
        self._check_commit()
        await self._app.session.acall(self._cancel)

    async def _count(self, jobs: Jobs) -> dict[str, int]:
        record = self._record or await find_batch(jobs.port, self.id)
        return await count_states(jobs, record, [job.id for job in self.jobs])

    async def _cancel(self, jobs: Jobs) -> None:
        await cancel_batch(jobs, self._record or await find_batch(jobs.port, self.id))

    def _check_commit(self) -> None:
        for job in self.jobs[:1]:
            job._check_commit()  # noqa: SLF001 - of this module

    def _waiting(self, timeout: Duration | None) -> Work[list[Status]]:
        self._check_commit()
        ids = [job.id for job in self.jobs]
        planned_ms = self._app.session.until_ms(timeout)
        options = {"collects": self._collects, "is_coming": bool(ids) and self.jobs[0].is_coming}
        waiter = _waiter(self._app, timeout)

        async def waiting(jobs: Jobs) -> list[Status]:
            since_ms = jobs.port.now_ms() if self._since_ms is None else self._since_ms
            until_ms = planned_ms
            if timeout is None:
                until_ms = await _skip_sleeps(self._app, jobs, ids, waiter)
            return await wait_for_all(
                jobs, ids, self._lane, until_ms, since_ms=since_ms, waiter=waiter, **options
            )

        return waiting

    def _results_of(self, statuses: list[Status], timeout: Duration | None) -> list[Any]:
        results: list[Any] = []
        for status in statuses:
            if self._collects and status.is_final and status.phase != "done":
                results.append(failure_of(status))
            else:
                results.append(result_of(self._app, status, timeout))
        return results


def batch_of(
    app: App,
    record: Record,
    jobs: Sequence[Job[R]],
    then: Job[Any] | None = None,
    *,
    is_new: bool | None = False,
) -> Batch[R]:
    """Return the handle of a batch with these jobs."""
    if then is None and record.has_then:
        then = Job(app, record.id, record.lane, is_new=is_new is not False)
    return Batch(app, jobs, then, collects=record.collects, lane=record.lane, record=record, is_new=is_new)


async def look_up_batch(app: App, batch: str, jobs: Jobs) -> Batch[Any]:
    """Return the handle of the batch with this id. Raises UnknownJob."""
    record = await find_batch(jobs.port, batch)
    ids = await jobs_in(jobs.port, record, range(record.size))
    members = [Job[Any](app, member_id, record.lane) for member_id in ids]
    for job in members:
        job.is_coming = not (record.is_sent or record.is_cancelled)
    return batch_of(app, record, members)


def result_of(app: App, status: Status, timeout: Duration | None) -> Any:
    """Return a job's result: of the annotated type if this program has the task, otherwise as JSON values.

    Raises JobFailed if the job has ended without a result, and OperationTimeout if it has not ended.
    """
    if not status.is_final:
        reason = "is a worker running? `job.info().why` or `millpond tasks show` says what it waits for"
        if (last := status.last_error) is not None:
            reason = f"its last error is {last.type}: {last.message[:ERROR_CHARACTERS_MAX]}"
        timeout_s = app.session.seconds_of(timeout) or 0.0
        raise OperationTimeout(what=f"job {status.call.id}", timeout=timeout_s, reason=reason)
    if status.phase != "done":
        error = failure_of(status)
        if error.traceback:
            error.add_note(error.traceback)
        raise error
    task = app.find_task(status.call.task)
    if task is None:
        return json.decode(status.result)
    return task.signature.decode_result(status.result, status.shape, app)

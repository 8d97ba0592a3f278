"""Runs handlers in child processes, while the worker's process holds the leases.

A process that dies, or is killed at a time limit, costs its job an attempt. If it had several jobs, the
culprit is unknown: each job is then run again alone, which counts as the same attempt.

A process that is to be replaced is *retired*: it gets no more jobs, its replacement starts at once, and it
ends when its jobs have.

`running.py` creates the pool for a worker, and `process_calls.py` for a `Runner`. The processes run
`child.py`, and `frames.py` lists the messages.
"""

from __future__ import annotations

import asyncio
import logging
import math
import pickle
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

from millpond._core.worker.messages import Message, RemoteFailure, Verdict
from millpond._platform import system
from millpond._runner.failures import DescribedError
from millpond._runner.frames import LeaseFacts
from millpond._runner.handlers import Executor, Handlers, Source, Work
from millpond._runner.job import log_job
from millpond._runner.spawning import Process, setup_of
from millpond.wire.errors import InvalidConfig, InvalidRequest, LeaseLost, MillpondError

CANCEL_SECONDS: Final = 1.0
"""How long an async handler may take to end after it is cancelled. Then its process is killed."""
PONG_SECONDS: Final = 2.0
"""A process that does not answer a ping for this long counts as blocked by one of its jobs."""
START_SECONDS: Final = 300.0
"""How long a process may take to import the program and to run `on_start`."""
RESTART_SECONDS: Final = (0.0, 1.0, 2.0, 5.0, 10.0, 30.0)
"""The delay before a process is started, by the number of consecutive failed starts."""
SETTLED_MAX: Final = 1000
"""The most finished jobs of one process whose messages are kept; see `_Child.ended_messages`."""

_log: Final = logging.getLogger("millpond")


@dataclass(slots=True, eq=False)
class _Job(Executor):
    """One message in a process. It ends when its handler has ended and its outcome has come, in
    either order.
    """

    child: _Child | None = None
    number: int = 0
    has_ended: bool = False
    """Whether the handler has returned or raised. The outcome may still be on its way."""
    has_failed: bool = False
    """Whether the handler failed. The outcome may not show it: failed requests are acknowledged."""
    is_to_be_killed: bool = False
    """Whether the message was cancelled, and only the end of the process can stop its handler."""


class _Child:
    """One process of the pool, and its jobs by number."""

    def __init__(self) -> None:
        self.process: Process | None = None
        self.jobs: dict[int, _Job] = {}
        self.ended_messages: dict[int, Message[Any, Any]] = {}
        """The messages of the latest finished jobs, by number. The process may still ask whether their
        outcomes are durable.
        """
        self.jobs_begun = 0
        self.is_ready = False
        """Whether the process has imported the program and run `on_start`."""
        self.is_async = False
        """Whether the handler is async, so that the process itself cancels it at the time limit."""
        self.is_alone = False
        """Whether its job may have killed an earlier process, and therefore runs alone."""
        self.is_retired = False
        """Whether the process was replaced, and gets no more jobs."""
        self.has_hung_jobs = False
        """Whether a handler does not stop, so that the process must be killed instead of asked to exit."""
        self.overrunning: dict[int, Message[Any, Any] | None] = {}
        """The numbers of jobs that are past their time limit, but whose handlers keep running until the
        process's other jobs have ended. They are no longer in `jobs`. The values are as in `_abandoned`.
        """
        self.start_error = ""
        """The traceback with which the process has reported that it cannot work."""
        self.pongs: dict[int, asyncio.Event] = {}
        """For each job whose time limit has caused a ping: the event that the answer sets."""

    def send(self, *items: object) -> None:
        assert self.process is not None, "it has started"
        self.process.send(*items)


class ProcessHandlers(Handlers):
    """Distributes messages over a pool of child processes, and replaces processes that end."""

    def __init__(self, source: Source, work: Work) -> None:
        super().__init__(source, work)
        assert work.pool is not None, "that is why"
        self._pool = work.pool
        self._jobs_per_process = math.ceil(work.concurrency / work.pool.processes)
        """How many jobs one process runs at a time."""
        self._setup = setup_of(work, self._jobs_per_process)
        self._children: dict[_Child, asyncio.Task[None]] = {}
        """The processes, also starting and retired ones, each with the task that runs it."""
        self._suspects: deque[Message[Any, Any]] = deque()
        """The messages that shared a process when it died. Each runs again, alone in a process."""
        self._numbers = count(1)
        self._has_started = False
        """Whether any process has ever become ready."""
        self._failed_starts = 0
        """How many starts in a row have failed."""
        self._start_error = ""

    def start(self) -> None:
        super().start()
        for _ in range(self._pool.processes):
            self._start_child()

    @property
    def health_problems(self) -> list[str]:
        return [f"a process cannot start: {self._start_error}"] if self._failed_starts else []

    # --- processes --------------------------------------------------------------------------------------

    def _start_child(self) -> None:
        if not (self._is_finishing or self.failure):
            child = _Child()
            self._children[child] = self._tasks.start(self._run_child(child), "process")

    async def _run_child(self, child: _Child) -> None:
        """Start a process, handle its messages until it has ended, and then deal with its unfinished jobs."""
        how = ""
        try:
            await asyncio.sleep(RESTART_SECONDS[min(self._failed_starts, len(RESTART_SECONDS) - 1)])
            async with Process.started(self._setup) as child.process:
                start_timer = self._loop.call_later(START_SECONDS, self._kill_unless_ready, child)
                try:
                    how = await child.process.listen(lambda items: self._on_child_message(child, *items))
                finally:
                    start_timer.cancel()
        except OSError as error:
            how = f"could not be started: {error}"
        finally:
            del self._children[child]
        self._on_child_exit(child, how)

    def _on_child_exit(self, child: _Child, how: str) -> None:
        """Settle or requeue the jobs of a process that has ended, and replace it. `how`: the way it ended."""
        if not child.is_ready:
            self._on_start_failure(child.start_error or f"it {how}")
        jobs = list(child.jobs.values())
        running_count = len(jobs) + len(child.overrunning)
        for number in list(child.overrunning):
            self._fail_overdue(child.overrunning.pop(number))
        for job in jobs:
            message = job.message
            assert message is not None, "a job has one"
            self._leave(job)
            if message.is_cancelled:
                message.release()
            elif running_count > 1:  # any of the jobs may have ended the process
                if message.outcome is None:
                    self._suspects.append(message)
                    continue
            elif job.overdue is not None:
                self._fail_soon(message, self._time_limit_error())
            else:
                hint = ", as when memory runs out" if how.endswith("SIGKILL") else ""
                self._fail_soon(message, ChildProcessError(f"the handler's process {how}{hint}"))
            self._log_job(job)
        is_expected = child.is_retired and not jobs
        # With exactly one job, that job's failure reports the exit. A failed start was reported above.
        is_reported = running_count == 1 or not child.is_ready
        if not (is_expected or is_reported):
            _log.warning("a process of the pool %s, with %d jobs; another takes its place", how, len(jobs))
        if not child.is_retired:
            self._start_child()
        self.progress()

    def _on_start_failure(self, why: str) -> None:
        """End the worker if no process has ever started. Otherwise only warn, since the start is
        tried again.
        """
        self._start_error = why.strip().splitlines()[-1]  # the last line of a traceback names the error
        self._failed_starts += 1
        if self._is_finishing:
            return
        if self._has_started:  # a deploy may be changing the program's files just now
            _log.warning("a process of the pool could not start; trying again\n%s", why)
        else:
            self._on_executor_ended(
                InvalidConfig(key="handler", reason=f"its process could not start: {why}")
            )

    def _retire(self, child: _Child) -> None:
        """Replace a process, and end it if no job is left to wait for. Call it again whenever a job ends."""
        if not child.is_retired:
            child.is_retired = True
            self._start_child()
        if child.process is not None and all(job.is_to_be_killed for job in child.jobs.values()):
            if child.has_hung_jobs:
                child.process.kill()
            else:
                child.process.end()

    def _kill_unless_ready(self, child: _Child) -> None:
        if not child.is_ready:
            self._kill(child)

    def _kill(self, child: _Child) -> None:
        if child.process is not None:
            child.process.kill()

    # --- jobs -------------------------------------------------------------------------------------------

    def progress(self) -> None:
        """Give a message to each process that has room for one. Processes do not prefetch."""
        while not self._is_finishing and len(self.executors) < self._work.concurrency:
            free = [
                child
                for child in self._children
                if child.is_ready and not child.is_retired
                if not (child.is_alone and child.jobs)
            ]
            child = min(free, key=lambda candidate: len(candidate.jobs), default=None)
            if child is None or len(child.jobs) >= self._jobs_per_process:
                return
            # A suspect needs an idle process, which gets no other job until the suspect has ended.
            child.is_alone = bool(self._suspects) and not child.jobs
            message: Message[Any, Any] | None
            if child.is_alone:
                message = self._suspects.popleft()
            else:
                message = self._source.take()
            if message is None:
                return
            self._send_job(child, message)

    def _send_job(self, child: _Child, message: Message[Any, Any]) -> None:
        """Give a message to a process, or settle the message here if it must not begin or cannot be sent."""
        if message.is_cancelled or system.boottime() >= message.lease.held_until():  # it may have waited
            message.release()
            return
        if message.bad is not None:
            self._fail_soon(message, message.bad)
            return
        try:
            data = _pickle_message(message)
        except Exception as error:  # pickling the program's own value may raise anything
            self._fail_soon(message, error)
            return
        assert child.process is not None, "it is ready"
        number = next(self._numbers)
        job = _Job(f"process {child.process.pid}", message, self._loop.time(), child=child, number=number)
        child.jobs[number] = job
        self.executors[job] = None
        child.send("job", number, data)
        child.jobs_begun += 1
        if self._pool.jobs_max is not None and child.jobs_begun >= self._pool.jobs_max:
            self._retire(child)

    def _on_child_message(self, child: _Child, what: str, *items: Any) -> None:
        match what, items:
            case "settle", (number, verdict, delay, reason):
                job = child.jobs.get(number)
                if job is not None and job.message is not None:
                    _settle(job.message, Verdict(verdict), delay, reason)
                    self._end_job_if_settled(child, job)
            case "park", (number, limit):
                job = child.jobs.get(number)
                if job is not None and job.message is not None:
                    job.message.put_back(limit)
                    self._end_job_if_settled(child, job)
            case "ended", (number, memory_bytes):
                self._fail_overdue(child.overrunning.pop(number, None))
                if (job := child.jobs.get(number)) is not None:
                    job.has_ended = True
                    if memory_bytes > (self._pool.memory_bytes_max or math.inf):
                        self._retire(child)
                    self._end_job_if_settled(child, job)
            case "note", (number, *note):
                job = child.jobs.get(number)
                if job is not None and self._work.on_note is not None:
                    self._work.on_note(job.message, *note)
            case "failed", (message_id, attempt, DescribedError() as failure):
                self._failures.log_remote_failure(message_id, attempt, failure)
            case (("durable" | "reply"), (question, number, *reply)):
                self._tasks.start(self._answer_child_request(child, question, number, reply), what)
            case "ready", (is_async,):
                child.is_async = is_async
                child.is_ready = True
                self._has_started = True
                self._failed_starts = 0
                self.progress()
            case "unable", (why,):
                child.start_error = why
            case "pong", (number,):
                child.pongs.pop(number).set()

    def _end_job_if_settled(self, child: _Child, job: _Job) -> None:
        is_settled = job.message is not None and job.message.outcome is not None
        if job.has_ended and is_settled:
            self._end_job(child, job)

    def _end_job(self, child: _Child, job: _Job) -> None:
        assert job.message is not None, "a job has one"
        del child.jobs[job.number]
        child.ended_messages[job.number] = job.message
        if len(child.ended_messages) > min(SETTLED_MAX, 2 * self._jobs_per_process):
            del child.ended_messages[next(iter(child.ended_messages))]
        self._leave(job)
        self._log_job(job)
        if child.is_retired:
            self._retire(child)
        self.progress()

    def _log_job(self, job: _Job) -> None:
        message = job.message
        if self._pool.logs_jobs and message is not None:
            has_failed = job.has_failed or message.outcome is None
            log_job(message, self._loop.time() - job.began, has_failed=has_failed)

    async def _answer_child_request(
        self, child: _Child, question: int, number: int, reply: list[Any]
    ) -> None:
        """Send a reply on behalf of a process or, if `reply` is empty, wait until the job's outcome is
        durable.
        """
        job = child.jobs.get(number)
        error = None
        if job is None:
            message = child.ended_messages.get(number)
        else:
            message = job.message
        try:
            if message is None:
                raise LeaseLost(id=f"{number} of its pool")
            if not reply:
                await message.lease.settled(message)
            elif self._work.reply is not None:
                value, reason = reply
                if job is not None:
                    job.has_failed = reason is not None
                failure = None if reason is None else RemoteFailure(reason)
                await self._work.reply(message, value, failure)
        except MillpondError as failed:
            error = failed
        child.send("answer", question, error)

    # --- time limits and the end ------------------------------------------------------------------------

    def _cancel(self, executor: Executor) -> None:
        assert isinstance(executor, _Job), "there are no others"
        assert executor.child is not None, "it was given to one"
        executor.child.send("cancel", executor.number)
        self._tasks.start(self._kill_cancelled_job(executor.child, executor), "cancel")

    async def _kill_cancelled_job(self, child: _Child, job: _Job) -> None:
        """If a cancelled job does not end, have its process killed as soon as the other jobs there have
        ended.
        """
        await asyncio.sleep(CANCEL_SECONDS if child.is_async else 0.0)
        if job in self.executors:
            job.is_to_be_killed = True
            child.has_hung_jobs = True
            self._retire(child)

    def _stop(self, executor: Executor, message: Message[Any, Any]) -> None:
        assert isinstance(executor, _Job), "there are no others"
        assert executor.child is not None, "it was given to one"
        self._tasks.start(self._stop_job(executor.child, executor, message), "time-limit")

    async def _stop_job(self, child: _Child, job: _Job, message: Message[Any, Any]) -> None:
        """Stop a job at its time limit, by ending its process.

        If the process has other jobs and still answers a ping, they may finish first. Otherwise it is killed
        at once.
        """
        # An async handler is cancelled by its own process, which needs a moment.
        await asyncio.sleep(CANCEL_SECONDS if child.is_async else 0.0)
        pong = asyncio.Event()
        if job in self.executors and len(child.jobs) > 1:
            child.pongs[job.number] = pong
            child.send("ping", job.number)
            with suppress(TimeoutError):
                async with asyncio.timeout(PONG_SECONDS):
                    await pong.wait()
        if job not in self.executors:
            return
        child.has_hung_jobs = True
        self._retire(child)
        if pong.is_set():
            child.overrunning[job.number] = self._fail_unless_ordered(message)
            self._end_job(child, job)
        else:
            self._kill(child)

    async def finish(self, grace: float) -> None:
        self._is_finishing = True
        try:
            await self._wait_for_executors(grace)
        finally:
            self._release_unfinished_messages()
            while self._suspects:
                self._suspects.pop().release()
            for child, child_task in self._children.items():
                child.has_hung_jobs |= bool(child.jobs)
                child.jobs.clear()
                if child.is_ready:
                    self._retire(child)
                else:
                    child_task.cancel()
            try:
                if self._children:
                    await asyncio.wait(self._children.values())
            finally:
                await self._close()


def _pickle_message(message: Message[Any, Any]) -> bytes:
    """Return the data from which a process builds its copy of a message."""
    try:
        receipt = message.lease.receipt(message)
    except InvalidRequest:
        receipt = None
    attributes = {
        "own_id": message.id,
        "expires_at": message.expires_at,
        "trace": getattr(message, "trace", None),
    }
    lease = message.lease
    lease_facts = LeaseFacts(
        lease.failures,
        lease.is_last,
        lease.is_redriven,
        lease.may_have_run(),
        receipt,
        lease.slot_key(),
        lease.held_until(),
    )
    record = (*message[:6],)  # all fields but the headers
    contents = record, message.headers or None, attributes, lease_facts
    return pickle.dumps(contents, pickle.HIGHEST_PROTOCOL)


def _settle(message: Message[Any, Any], verdict: Verdict, delay: float | None, reason: str) -> None:
    match verdict:
        case Verdict.ACK:
            message.ack()
        case Verdict.NACK:
            message.nack(delay, reason)
        case Verdict.RELEASE:
            message.release(delay or 0.0)
        case Verdict.REJECT:
            message.reject(reason)
        case Verdict.EXPIRE:
            message.expire()

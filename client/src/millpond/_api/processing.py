"""`producer.process(…)`: each record of a group, or message of a queue, is handled in a transaction.

The asyncio and the synchronous client share these coroutines, through `_runner.waiting`.
`process_records` is for a group's consumer, and `process_messages` for a worker.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from millpond._core.worker.messages import Message, Verdict
from millpond._platform.background import Tasks
from millpond._runner.job import finished, is_asynchronous, needs_awaiting
from millpond._runner.waiting import Wait, blocking, on_loop, run_here
from millpond._transactions.offsets import ConsumerPart
from millpond._transactions.parts import AnyProducer, AnyWorker, WorkerPart, find_part, part_of
from millpond._transactions.steps import steps_of
from millpond._transport.consumer.process_ending import Ending
from millpond.changes import Changes
from millpond.consumer import Consumer
from millpond.transaction import Transaction
from millpond.wire.errors import (
    ClientClosed,
    CommitFenced,
    InvalidConfig,
    MillpondError,
    Outcome,
    ProducerFenced,
    TransactionAborted,
)
from millpond.wire.records.record import Record

Handler = Callable[[Any, Changes], object]
"""A `Producer.process` handler, called with a record or message and the transaction's `Changes`."""

RECORDS_TOGETHER: Final = 100
"""The default number of records or messages in one transaction."""
RUN_AGAIN_SECONDS: Final = 30.0
"""How long an open transaction waits for a handler that has to run again. After that, the handler's job goes
into a later transaction.
"""
GATHER_SHARE: Final = 0.1
"""If jobs became ready during a commit, the next one waits for this share of that commit's duration. The
successors of the committed jobs can then join. Otherwise two groups would take turns, with twice the commits.
"""
GATHER_SECONDS_MAX: Final = 0.02
FAILURES_MAX: Final = 10
"""How many of a group's transactions the cluster may abort in a row before the error is raised."""
AGAIN_SECONDS: Final = 0.5
"""The delay before work that the cluster aborted is retried."""
CONFLICT_SECONDS_MAX: Final = 1.0
"""The longest pause after a conflict in a table."""
CONFLICT_STEPS: Final = 6
"""After this many conflicts in a row, the pauses are short again. Otherwise the producer that has won, and so
never pauses for long, would keep winning.
"""

_log: Final = logging.getLogger("millpond")


async def _call_handler(handler: Handler, what: Record[Any, Any], changes: Changes, wait: Wait) -> object:
    result = handler(what, changes)
    return await wait(partial(finished, result)) if needs_awaiting(result) else result


def _is_transient_failure(error: BaseException | None) -> bool:
    """Whether a transaction failed for a transient reason in the cluster, not because of its contents."""
    if isinstance(error, TransactionAborted):
        cause = error.__cause__
        return cause is None or isinstance(cause, ProducerFenced) or _is_transient_failure(cause)
    is_passing = isinstance(error, CommitFenced | TimeoutError)
    return is_passing or (isinstance(error, MillpondError) and error.retriable)


def _conflict_pause_s(conflicts: int, attempt_s: float) -> float:
    """Return a random pause that lets one of the producers commit. `conflicts` counts those in a row."""
    longest_s = attempt_s * (2 << (conflicts - 1) % CONFLICT_STEPS)
    return random.uniform(0, min(longest_s, CONFLICT_SECONDS_MAX))  # noqa: S311 - jitter


def _records_after(conflicts: int, max_records: int) -> int:
    """Halve a transaction after every third conflict in a row. A long one would always lose to short ones."""
    return max_records >> (conflicts // 3) or min(max_records, 1)


def _new_transaction(producer: AnyProducer) -> Transaction:
    made: Transaction = part_of(producer).transaction()
    return made


async def _catch_up_tables(transaction: Transaction) -> None:
    """Wait until the tables have everything that was written to them, also by the member or worker that had
    these partitions or messages before.
    """
    for table in steps_of(transaction).tables():
        await table.catch_up(None)


async def process(
    producer: AnyProducer, source: Consumer[Any, Any] | AnyWorker, handler: Handler, max_records: int | None
) -> None:
    """Run the asyncio `Producer.process`."""
    if isinstance(source, Consumer):
        await process_records(producer, source, handler, source.poll, on_loop, max_records=max_records)
    elif find_part(source, WorkerPart) is None or max_records is not None:
        raise TypeError("process() takes a consumer, or a worker without max_records=")
    else:
        await process_messages(producer, source, handler)


# --- groups ---------------------------------------------------------------------------------------------


async def process_records(
    producer: AnyProducer,
    consumer: object,
    handler: Handler,
    poll: Callable[[int], Awaitable[list[Record[Any, Any]]]],
    wait: Wait,
    *,
    max_records: int | None,
) -> None:
    """Handle what each poll returns in one transaction, until the consumer has finished or is closed."""
    if (source := find_part(consumer, ConsumerPart)) is None:
        raise InvalidConfig(key="source", reason="must be a worker, or a consumer with group=")
    await wait(partial(_bind_consumer, producer, source))
    ending = Ending(source.consumer, wait)
    max_records = RECORDS_TOGETHER if max_records is None else max_records
    try:
        await _process_polls(producer, source, handler, poll, wait, max_records=max_records, ending=ending)
    finally:
        await ending.close()
    if ending.error is not None:
        raise ending.error


async def _process_polls(
    producer: AnyProducer,
    source: ConsumerPart,
    handler: Handler,
    poll: Callable[[int], Awaitable[list[Record[Any, Any]]]],
    wait: Wait,
    *,
    max_records: int,
    ending: Ending,
) -> None:
    now = part_of(producer).connection.loop.time
    failures = conflicts = 0
    assignments = -1
    while not source.is_over() and await ending.has_records():
        try:
            records = await poll(min(ending.left, _records_after(conflicts, max_records)))
        except ClientClosed:
            return
        if not records:
            continue
        transaction = _new_transaction(producer)
        handled: int | None = None
        steps = steps_of(transaction)
        began = now()
        try:
            steps.enter()
            await wait(steps.begin)
            # After a new assignment, the tables may lack what the previous holder of a partition wrote.
            if assignments != (latest := source.assignments()):
                await wait(partial(_catch_up_tables, transaction))
                assignments = latest
            began = now()
            for handled, record in enumerate(records):  # noqa: B007 - a failure needs it
                await _call_handler(handler, record, transaction, wait)
            handled = None
            await wait(transaction.commit)
            failures = conflicts = 0
            ending.committed(len(records))
        except BaseException as error:  # re-raised, unless a retry can help
            if not steps.is_decided:
                await wait(steps.abort)
            if steps.has_conflict and isinstance(error, TransactionAborted):
                conflicts += 1
                await wait(partial(asyncio.sleep, _conflict_pause_s(conflicts, now() - began)))
                continue
            if handled is not None and isinstance(error, Exception):
                await ending.begin(records[: handled + 1], error)
                continue
            failures += 1
            if handled is not None or failures >= FAILURES_MAX or not _is_transient_failure(error):
                raise
            _log.warning("%s; its records are handled again", error)
            await wait(partial(asyncio.sleep, AGAIN_SECONDS))


async def _bind_consumer(producer: AnyProducer, consumer: ConsumerPart) -> None:
    await part_of(producer).open()
    await consumer.open()
    consumer.binding.bind(part_of(producer).transactions(), is_declared=True)


# --- queues ---------------------------------------------------------------------------------------------


async def process_messages(producer: AnyProducer, worker: AnyWorker, handler: Handler) -> None:
    """Run a worker whose messages are acknowledged by transactions."""
    await part_of(producer).open()
    await _catch_up_tables(_new_transaction(producer))
    jobs = _JobCommitter(producer, worker, handler)
    loop = asyncio.get_running_loop()
    in_thread = blocking(lambda work: asyncio.run_coroutine_threadsafe(work(), loop).result())

    async def in_task(message: Message[Any, Any]) -> object:
        return await jobs.do(message, on_loop)

    try:
        await part_of(worker).run(
            in_task if is_asynchronous(handler) else lambda message: run_here(jobs.do(message, in_thread))
        )
    finally:
        await jobs.close()
    if jobs.failure is not None:
        raise jobs.failure


class _Job:
    """The state of one message, from the first run of its handler until its commit.

    The handler's side and the committing task hand the job back and forth with two futures, `answer` and
    `has_run`.
    """

    def __init__(self, message: Message[Any, Any]) -> None:
        self.message = message
        self.changes: Changes | None = None
        """The changes of the handler's latest run. None if the handler has to run (again)."""
        self.is_alone = False
        """Whether the job gets its own transaction, because one that it shared was refused."""
        self.answer: asyncio.Future[Transaction | None] | None = None
        """Resolves to None when the job is over, or to the open transaction in which it has to run again."""
        self.has_run: asyncio.Future[None] | None = None
        """Resolves when the handler has run again; the open transaction waits for this."""

    @property
    def is_waiting(self) -> bool:
        """Whether the handler has submitted its changes, and waits for `answer`."""
        return self.answer is not None and not self.answer.done()

    def resolve(self, what: Transaction | BaseException | None) -> None:
        """Give the waiting handler its `answer`. If it no longer waits, release the message."""
        if self.answer is None or self.answer.done():  # its handler was cancelled
            self.message.release()
        elif isinstance(what, BaseException):
            self.answer.set_exception(what)
        else:
            self.answer.set_result(what)

    def wake_transaction(self) -> bool:
        """Wake the transaction that waits for the handler, and return whether there was one."""
        has_run = self.has_run
        self.has_run = None
        if has_run is None or has_run.done():
            return False
        has_run.set_result(None)
        return True


class _JobCommitter:
    """Runs handlers concurrently, and commits their changes in one task.

    Each transaction contains the jobs that were ready when it began, in that order. Handlers run
    optimistically: if a job has read a table value that has changed since, its handler runs again, while the
    transaction waits for it.
    """

    def __init__(self, producer: AnyProducer, worker: AnyWorker, handler: Handler) -> None:
        self.failure: MillpondError | None = None
        """The error after which the producer can no longer commit."""
        self._producer = producer
        self._worker = worker
        self._handler = handler
        self._loop = asyncio.get_running_loop()
        # Bounded by the worker's concurrency.
        self._ready: deque[_Job] = deque()
        self._has_ready = asyncio.Event()
        self._is_closed = False
        self._conflicts = 0
        """How many transactions in a row had a conflict in a table."""
        self._tasks = Tasks("worker")
        self._tasks.start(self._commit_all(), "commits")

    async def close(self) -> None:
        """Stop committing. The messages of threads that outlast the worker are released."""
        self._is_closed = True
        await self._tasks.stop()
        while self._ready:
            self._release_message(self._ready.popleft())

    # --- in the task or thread of a handler ------------------------------------------------------------

    async def do(self, message: Message[Any, Any], wait: Wait) -> object:
        """Handle a message, and wait for its commit. Return what the handler has returned."""
        job = _Job(message)
        # The open transaction in which the handler runs again, and whose changes it sees. None at first.
        below = None
        try:
            while True:
                changes = Changes(self._producer, None if below is None else steps_of(below).draft)
                part_of(changes).enter()
                try:
                    result = await _call_handler(self._handler, message, changes, wait)
                finally:
                    part_of(changes).close()
                if (
                    not _should_commit(message)
                    or (below := await wait(partial(self._submit_for_commit, job, changes))) is None
                ):
                    return result
        finally:
            if job.has_run is not None:
                self._loop.call_soon_threadsafe(job.wake_transaction)

    async def _submit_for_commit(self, job: _Job, changes: Changes) -> Transaction | None:
        """Hand a job's changes to the committing task, and wait for `job.answer`."""
        if self._is_closed:
            job.message.release()
            return None
        job.changes, job.answer = changes, self._loop.create_future()
        is_late = job.has_run is not None
        if not job.wake_transaction():
            # If the transaction that asked for this run has stopped waiting, discard the changes. They may
            # rest on changes of that transaction, which may have been aborted since.
            job.changes = None if is_late else changes
            self._ready.append(job)
            self._has_ready.set()
        return await job.answer

    # --- in the task that commits -----------------------------------------------------------------------

    async def _commit_all(self) -> None:
        while True:
            if not self._ready:
                self._has_ready.clear()
                await self._has_ready.wait()
            jobs = [self._ready.popleft()]
            while (
                self._ready
                and len(jobs) < RECORDS_TOGETHER
                and not (jobs[0].is_alone or self._ready[0].is_alone)
            ):
                jobs.append(self._ready.popleft())
            began = self._loop.time()
            try:
                await self._commit(jobs)
            except Exception as error:  # includes errors of serializers, which count as a job's failure
                self._on_commit_failed(jobs, error)
            except BaseException:  # cancelled: the transaction may or may not have acknowledged the messages
                for job in jobs:
                    self._release_message(job)
                raise
            else:
                for job in jobs:
                    job.resolve(None)
                if 0 < len(self._ready) < RECORDS_TOGETHER:
                    await asyncio.sleep(min(GATHER_SHARE * (self._loop.time() - began), GATHER_SECONDS_MAX))

    async def _commit(self, jobs: list[_Job]) -> None:
        """Commit the jobs in one transaction. Jobs that do not become part of it are removed from `jobs`."""
        transaction = _new_transaction(self._producer)
        steps = steps_of(transaction)
        steps.has_consumers = False
        began = self._loop.time()
        try:
            async with transaction:
                began = self._loop.time()
                await self._add_jobs(jobs, transaction)
        except TransactionAborted:
            if not steps.has_conflict:
                raise
            # A release uses up no attempt, and lets the worker that has won take the messages.
            self._conflicts += 1
            while jobs:
                self._release_message(jobs.pop(0), 0.0)
            await asyncio.sleep(_conflict_pause_s(self._conflicts, self._loop.time() - began))
        else:
            self._conflicts = 0

    async def _add_jobs(self, jobs: list[_Job], transaction: Transaction) -> None:
        for job in [*jobs]:
            if not await self._add_to_transaction(job, transaction):
                jobs.remove(job)
            elif job.message.outcome is None:
                transaction.ack(job.message)
            else:
                _log.warning("message %s was acknowledged by its handler, before its commit", job.message.id)

    async def _add_to_transaction(self, job: _Job, transaction: Transaction) -> bool:
        """Add a job's changes to the transaction, and run its handler again once if they are out of date.

        Return False if the job has no changes to commit, or will offer them again for a later transaction.
        """
        for is_last in (False, True):
            if not job.is_waiting:  # the job was cancelled, has failed, or is still running
                if job.answer is not None and job.answer.cancelled():
                    job.message.release()
                return False
            if not _should_commit(job.message):  # the handler exceeded its time limit
                job.resolve(None)
                return False
            if job.changes is not None and steps_of(transaction).absorb(part_of(job.changes)):
                return True
            if is_last:  # another program has changed the table meanwhile
                job.changes = None
                self._ready.append(job)
                return False
            job.changes, job.has_run = None, self._loop.create_future()
            has_run = job.has_run
            job.resolve(transaction)
            await asyncio.wait([has_run], timeout=RUN_AGAIN_SECONDS)
            has_run.cancel()
        return False

    def _on_commit_failed(self, jobs: list[_Job], error: Exception) -> None:
        """Handle a failed commit.

        - If the producer can commit no more, the worker ends, and the messages are released.
        - After a transient failure or an unknown outcome, the messages are released.
        - Otherwise a job is to blame. A job that was alone fails. Several jobs are each tried again alone, to
          find out which.
        """
        is_over = isinstance(error, ProducerFenced) or part_of(self._producer).pipeline.closed
        if isinstance(error, MillpondError) and is_over:
            self.failure = error
            part_of(self._worker).end()
        elif isinstance(error, MillpondError) and (
            _is_transient_failure(error) or error.outcome is Outcome.UNKNOWN
        ):
            _log.warning("%s; %d message(s) go back to their queue", error, len(jobs))
        elif len(jobs) == 1:
            jobs[0].resolve(error)
            return
        else:
            for job in reversed(jobs):
                job.changes = None
                job.is_alone = True
                self._ready.appendleft(job)
            return
        for job in jobs:
            self._release_message(job)

    def _release_message(self, job: _Job, delay_s: float = AGAIN_SECONDS) -> None:
        job.message.release(delay_s)
        job.resolve(None)


def _should_commit(message: Message[Any, Any]) -> bool:
    """Whether to commit the handler's changes: it has neither refused the message nor timed out."""
    return message.outcome in (None, Verdict.ACK)

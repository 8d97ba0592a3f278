"""`producer.process(…)`: each record of a group, or message of a queue, is handled in a transaction.

Both clients use these coroutines. They get a function `wait`, through which they do all their waiting: on the
event loop it awaits, and in a thread it blocks, so that the coroutine runs to its end there (`run_here`).
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from millpond._core.worker.messages import Message, Verdict
from millpond._transport.worker.handlers import is_asynchronous
from millpond.changes import Changes
from millpond.group_consumer import GroupConsumer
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
from millpond.wire.record import Record

if TYPE_CHECKING:
    from millpond.producer import Producer
    from millpond.worker import Worker

Handler = Callable[[Any, Changes], object]
Wait = Callable[[Callable[[], Coroutine[Any, Any, Any]]], Awaitable[Any]]

RECORDS_TOGETHER: Final = 100
"""In one transaction of a group, unless the program says otherwise."""
FAILURES_MAX: Final = 10
"""Transactions of a group that the cluster may abort in a row before the error is raised."""
AGAIN_S: Final = 0.5
"""Until what the cluster has aborted is tried again."""

_log: Final = logging.getLogger("millpond")


async def on_loop(work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    """The `wait` of a task."""
    return await work()


def blocking(run: Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]) -> Wait:
    """The `wait` of a thread, in which `run` returns what a coroutine has returned on the event loop."""

    async def wait(work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        return run(work)

    return wait


def run_here(work: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine whose `wait` blocks."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("it has awaited something else than its `wait`")


async def _handle(handler: Handler, what: Record[Any, Any], changes: Changes, wait: Wait) -> object:
    result = handler(what, changes)
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("a handler cannot be a generator: it would never run")
    if inspect.isawaitable(result):
        return await wait(partial(_awaited, result))
    return result


async def _awaited(result: Awaitable[object]) -> object:
    return await result


def _may_pass(error: BaseException | None) -> bool:
    """Whether a transaction has failed for a reason of the cluster, and not for what it contains."""
    if isinstance(error, TransactionAborted):
        cause = error.__cause__
        return cause is None or isinstance(cause, ProducerFenced) or _may_pass(cause)
    is_passing = isinstance(error, CommitFenced | TimeoutError)
    return is_passing or (isinstance(error, MillpondError) and error.retriable)


async def _catch_up(transaction: Transaction) -> None:
    """Tables need what was written by whoever did this work before."""
    for table in transaction._tables():  # noqa: SLF001 - its other half
        await table.catch_up()


# --- groups ---------------------------------------------------------------------------------------------


async def process_records(
    producer: Producer[Any, Any],
    consumer: object,
    handler: Handler,
    poll: Callable[[], Awaitable[list[Record[Any, Any]]]],
    wait: Wait,
) -> None:
    """Handle what each poll returns in one transaction, until the consumer has finished or is closed."""
    if not isinstance(consumer, GroupConsumer):
        raise InvalidConfig(key="source", reason="must be a worker, or a consumer with group=")
    await wait(partial(_bind, producer, consumer))
    failures, assignments = 0, -1
    while not (consumer.finished or consumer._closed):  # noqa: SLF001 - its other half
        try:
            records = await poll()
        except ClientClosed:
            return
        if not records:
            continue
        transaction, is_handling = producer.transaction(), False
        try:
            transaction._enter()  # noqa: SLF001 - as above
            await wait(transaction._begin)  # noqa: SLF001 - as above
            if assignments != (latest := consumer._callbacks.assignments):  # noqa: SLF001 - as above
                await wait(partial(_catch_up, transaction))
                assignments = latest
            is_handling = True
            for record in records:
                await _handle(handler, record, transaction, wait)
            is_handling = False
            await wait(transaction.commit)
            failures = 0
        except BaseException as error:  # re-raised, unless another attempt can help
            if not transaction._is_decided:  # noqa: SLF001 - as above
                await wait(transaction._abort)  # noqa: SLF001 - as above
            failures += 1
            if is_handling or failures >= FAILURES_MAX or not _may_pass(error):
                raise
            _log.warning("%s; its records are handled again", error)
            await wait(partial(asyncio.sleep, AGAIN_S))


async def _bind(producer: Producer[Any, Any], consumer: GroupConsumer[Any, Any]) -> None:
    await producer
    await consumer
    consumer._binding.bind(producer._transactions(), is_declared=True)  # noqa: SLF001 - their other half


# --- queues ---------------------------------------------------------------------------------------------


async def process_messages(producer: Producer[Any, Any], worker: Worker[Any, Any], handler: Handler) -> None:
    """Run a worker whose messages are acknowledged by transactions."""
    await producer
    await _catch_up(producer.transaction())
    jobs, loop = _Jobs(producer, worker, handler), asyncio.get_running_loop()
    in_thread = blocking(lambda work: asyncio.run_coroutine_threadsafe(work(), loop).result())

    async def in_task(message: Message[Any, Any]) -> object:
        return await jobs.do(message, on_loop)

    await worker.run(
        in_task if is_asynchronous(handler) else lambda message: run_here(jobs.do(message, in_thread))
    )
    if jobs.failure is not None:
        raise jobs.failure


class _Jobs:
    """Handlers run side by side, and their transactions take turns only to commit. One that has read a value
    of a table that has changed by then runs again, during its turn.
    """

    def __init__(self, producer: Producer[Any, Any], worker: Worker[Any, Any], handler: Handler) -> None:
        self.failure: MillpondError | None = None
        """Why the producer can commit nothing any more."""
        self._producer = producer
        self._worker = worker
        self._handler = handler

    async def do(self, message: Message[Any, Any], wait: Wait) -> object:
        """Handle a message. Return what the handler has returned."""
        transaction = self._producer.transaction()
        transaction._has_consumers = False  # noqa: SLF001 - its other half
        transaction._enter()  # noqa: SLF001 - as above
        try:
            result = await _handle(self._handler, message, transaction, wait)
            if _is_done(message) and await wait(partial(self._begin, message, transaction)):
                if transaction._forget_if_stale():  # noqa: SLF001 - as above
                    result = await _handle(self._handler, message, transaction, wait)
                if _is_done(message):
                    await wait(partial(self._commit, message, transaction))
        finally:
            if not transaction._is_decided:  # noqa: SLF001 - as above
                await wait(transaction._abort)  # noqa: SLF001 - as above
        return result

    async def _begin(self, message: Message[Any, Any], transaction: Transaction) -> bool:
        try:
            await transaction._begin()  # noqa: SLF001 - its other half
        except MillpondError as error:
            self._failed(message, error)
            return False
        return True

    async def _commit(self, message: Message[Any, Any], transaction: Transaction) -> None:
        if message.outcome is Verdict.ACK:
            _log.warning("message %s was acknowledged by its handler, before its transaction", message.id)
        else:
            transaction.ack(message)
        try:
            await transaction.commit()
        except MillpondError as error:
            self._failed(message, error)

    def _failed(self, message: Message[Any, Any], error: MillpondError) -> None:
        """Give a message back that is not to blame. Otherwise raise, which counts as its failure."""
        if isinstance(error, ProducerFenced) or self._producer._pipeline.closed:  # noqa: SLF001 - its other half
            self.failure = error
            self._worker._taking.end()  # noqa: SLF001 - as above
            message.release()
        elif _may_pass(error) or error.outcome is Outcome.UNKNOWN:
            _log.warning("%s; message %s goes back to its queue", error, message.id)
            message.release(AGAIN_S)
        else:
            raise error


def _is_done(message: Message[Any, Any]) -> bool:
    """Whether the handler's changes are to count: it has not refused the message, or run out of time."""
    return message.outcome in (None, Verdict.ACK)

"""`consumer.run(…)`: calls a handler with a group's records, and passes only those that succeed (rule G16).

The asyncio and the synchronous client share `Run`, through `_runner.waiting`. A plain
handler of the asyncio client runs with all of `Run` in a thread of its own.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import random
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from millpond._core.backoff import Backoff
from millpond._core.consumer.assignment import InHand
from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.remedies import skip_command
from millpond._core.scopes import Scope
from millpond._platform.background import Tasks
from millpond._runner.job import check_handler, finished, is_asynchronous, needs_awaiting
from millpond._runner.termination import on_sigterm
from millpond._runner.waiting import Wait, blocking, on_loop, run_here
from millpond._transport.consumer.group_reader import GroupReader
from millpond.wire.durations import Retries, waits_of
from millpond.wire.errors import (
    ClientClosed,
    CommitFenced,
    DeserializationError,
    InvalidConfig,
    MillpondError,
    OffsetOutOfRange,
)
from millpond.wire.records.record import Record, TopicPartition

# ruff: noqa: SLF001 - `Run` is the part of `GroupConsumer` that may run in another thread

STUCK_RETRY: Final = Backoff(first_s=1.0, factor=2.0, max_s=10.0)
"""The delays between the tries of a record whose retries are used up."""
COMMIT_SECONDS: Final = 5.0
"""The timeout of the last commit after a signal."""
GRACE_SECONDS: Final = 25.0
"""How long `close` waits for the call in progress, and a cancelled run for that of a plain handler."""
TURN_SECONDS: Final = 0.005
"""How long an `async` handler of the synchronous client gets records without a change of threads, which
costs far more than a record. A handler that never suspends blocks the event loop meanwhile.
"""

_log: Final = logging.getLogger("millpond")


@dataclass(slots=True)
class _Failures:
    """The failures in a row at one offset, within one assignment of its partition."""

    cursor: Cursor
    offset: int
    count: int = 0
    stuck_since: float | None = None
    """When the record failed alone, after all retries."""


class Run:
    """One call of `run`. Only the methods that are passed to `wait` run on the event loop."""

    def __init__(
        self,
        consumer: GroupReader,
        handler: Callable[[Any], object],
        batch: int | None,
        retries: Retries,
        on_error: Callable[[Record[Any, Any], Exception], object] | None,
    ) -> None:
        check_handler(handler)
        if on_error is not None and not callable(on_error):
            raise TypeError(f"on_error must be a function, not {type(on_error).__name__}")
        if batch is not None and (type(batch) is not int or batch < 1):
            raise InvalidConfig(key="batch", reason=f"must be a number of records from 1 on, not {batch!r}")
        if consumer._binding.producer is not None:
            raise InvalidConfig(key="producer", reason="run() has no transactions; use producer.process()")
        if not consumer._binding.is_auto:
            raise InvalidConfig(key="commit", reason="run() commits by itself; omit commit= and producer=")
        self._consumer = consumer
        self._handler = handler
        self._batch = batch
        self._delays = waits_of(retries) or ()
        self._on_error = on_error
        self._wait: Wait = on_loop
        self._failures: dict[TopicPartition, _Failures] = {}
        """The latest of each partition. They no longer apply once its position has moved."""
        self._is_stopping = False
        self._is_closing = False
        self._is_cancelled: Callable[[], bool] = lambda: False
        """Whether the program has cancelled the run of an `async` handler, which interrupts its call."""
        self._scope = Scope()
        """Contains the handler, and is open for as long as `close` has to wait for the run."""
        self._has_ended = asyncio.Event()
        self._error: Exception | None = None
        """With `stop`: the error of a record that has outlasted the run."""

    async def in_asyncio(self, grace_s: float = GRACE_SECONDS) -> None:
        """Run for the asyncio client."""
        loop = asyncio.get_running_loop()
        with on_sigterm(self.stop, loop):
            if is_asynchronous(self._handler):
                await self._in_own_task()
                return
            self._consumer._record_reader.share_with_thread()
            running = self._start_thread(loop)
            try:
                await asyncio.shield(running)
            except asyncio.CancelledError:
                self.stop()
                await asyncio.wait([running], timeout=grace_s)
                self._scope.is_open = False
                raise

    async def _in_own_task(self) -> None:
        """Keep the handler out of the caller's task, whose cancellation then tells that of the run from one
        of anything that the handler awaits.
        """
        caller = asyncio.current_task()
        assert caller is not None, "it runs as one"
        cancelling = caller.cancelling()
        self._is_cancelled = lambda: caller.cancelling() > cancelling

        async def run() -> BaseException | None:
            try:
                await self._run()
            except GeneratorExit:
                raise
            except BaseException as error:  # the caller raises it
                return error
            return None

        running = Tasks("consumer").start(run(), "run")
        try:
            error = await asyncio.shield(running)
        except asyncio.CancelledError:
            self.stop()
            if not running.cancelling():  # `asyncio.run` cancels all tasks at its end
                running.cancel()
            await running
            raise
        if error is not None:
            raise error

    def _start_thread(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        """Run in a new thread. The loop's own executor has too few for runs that never end."""
        ended: Future[None] = Future()

        def run() -> None:
            try:
                self._in_thread(lambda work: asyncio.run_coroutine_threadsafe(work(), loop).result())
            except BaseException as error:  # the task raises it
                ended.set_exception(error)
            else:
                ended.set_result(None)

        threading.Thread(
            target=contextvars.copy_context().run, args=[run], name="millpond-run", daemon=True
        ).start()
        return asyncio.wrap_future(ended)

    def in_this_thread(self, in_loop: Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]) -> None:
        """Run for the synchronous client. `in_loop` runs a coroutine on the event loop for its result."""
        with on_sigterm(self.stop):
            self._in_thread(in_loop)

    def _in_thread(self, in_loop: Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]) -> None:
        self._wait = blocking(in_loop)
        run_here(self._run())

    def stop(self) -> None:
        """End the run after the call in progress. Any thread, and a signal handler, may call this."""
        self._is_stopping = True
        self._consumer._interrupt()
        with suppress(RuntimeError):  # the loop is closed
            self._consumer._connection.loop.call_soon_threadsafe(self._consumer._ready.set)

    async def _end_for_close(self, timeout: float | None) -> None:
        """Let the call in progress finish, so that `close` commits it. Uses up to half of the timeout."""
        if self._scope.is_open and not self._scope.has_caller:
            self._is_closing = True
            self.stop()
            with suppress(TimeoutError):
                async with asyncio.timeout(GRACE_SECONDS if timeout is None else timeout / 2):
                    await self._has_ended.wait()

    def health_problems(self) -> list[str]:
        """Describe what blocks the whole run, which a failing record does not. Any thread may call this."""
        consumer = self._consumer
        if not consumer._is_fenced():
            return []
        reason = consumer._membership.last_error or "the event loop is blocked, or no broker responds"
        return [f"the session in group {consumer._group!r} has expired: {reason}"]

    # --- where the handler runs -------------------------------------------------------------------------

    async def _run(self) -> None:
        handle = self._handle_records if self._batch is None else self._handle_batch
        await self._wait(self._begin)
        try:
            self._scope.enter()
            with suppress(ClientClosed):  # which also ends a wait for records after `stop`
                while not self._is_stopping and await self._step(handle):
                    pass
            if not self._consumer._closed:
                await self._wait(self._commit)
        finally:
            self._scope.is_open = False
            with suppress(ClientClosed):
                await self._wait(self._end)
        if self._error is not None:
            raise self._error

    async def _step(self, handle: Callable[[], Coroutine[Any, Any, bool]]) -> bool:
        """Handle the next records, and the consumer's own errors. Returns False at the end."""
        try:
            return await handle()
        except DeserializationError as error:
            await self._on_failure([error.record], error)
        except OffsetOutOfRange as error:  # the partition waits for an operator's reset
            key = TopicPartition(error.topic, error.partition)
            await self._wait(partial(self._retry_later, key, error.offset, error, is_stuck=True))
        except MillpondError as error:
            if not error.retriable or error is self._consumer._member.failure or self._has_stop:
                raise
            _log.warning("%s; reading continues once this is resolved", error)
        return True

    async def _handle_records(self) -> bool:
        if not await self._wait(self._load_records):
            return False
        if self._wait is not on_loop and is_asynchronous(self._handler):
            failed = await self._wait(partial(self._call_with_each, self._one_turn(), on_loop))
        else:
            failed = await self._call_with_each(self._loaded_records(), self._wait)
        if failed is not None:
            await self._on_failure([failed[0]], self._as_failure(failed[1]))
        return True

    async def _call_with_each(
        self, records: Iterator[Record[Any, Any]], wait: Wait
    ) -> tuple[Record[Any, Any], Exception | asyncio.CancelledError] | None:
        """Call the handler until a record fails, and return that with its error."""
        handler, is_awaited = self._handler, wait is on_loop
        for record in records:
            try:
                result = await handler(record) if is_awaited else handler(record)  # type: ignore[misc] # it is `async`
                if result is not None and needs_awaiting(result):
                    await wait(partial(finished, result))
            except (Exception, asyncio.CancelledError) as error:  # holds up only this partition
                return record, error
        return None

    def _one_turn(self) -> Iterator[Record[Any, Any]]:
        """Take records on the event loop for `TURN_SECONDS`, or until an interrupt cancels the task."""
        now, task = self._consumer._now, asyncio.current_task()
        assert task is not None, "it runs in one"
        ends_at = now() + TURN_SECONDS
        for record in self._loaded_records():
            yield record
            if now() >= ends_at or task.cancelling():
                return

    def _loaded_records(self) -> Iterator[Record[Any, Any]]:
        """Take records for as long as the consumer needs no check. Raises DeserializationError."""
        consumer = self._consumer
        reader, member, now = consumer._record_reader, consumer._member, consumer._now
        while (at := reader.at) < consumer._until and not self._is_stopping:
            record: Any = reader.records[at]
            if reader.is_raw:
                record = reader.deserialize(record)
            # No call comes between the second check and the taking, so the loop's thread cannot run there.
            if now() >= member.alive_until or at >= consumer._until:
                return
            reader.at = at + 1
            if record.__class__ is DeserializationError:
                raise record
            yield record

    async def _handle_batch(self) -> bool:
        records = await self._wait(self._take_batch)
        if records is None:
            return False
        if records and (error := await self._call(records)) is not None:
            await self._on_failure(records, error)
        return True

    async def _call(self, records: list[Record[Any, Any]]) -> Exception | None:
        """Call the handler with a batch, and return its error."""
        try:
            await self._result_of(self._handler(records.copy()))
        except (Exception, asyncio.CancelledError) as error:  # holds up only this partition
            return self._as_failure(error)
        return None

    def _as_failure(self, error: Exception | asyncio.CancelledError) -> Exception:
        """Return the program's error as that of its record. Raises if the run itself was cancelled."""
        if self._is_cancelled():
            raise asyncio.CancelledError from error
        if isinstance(error, Exception):
            return error
        failure = RuntimeError("the handler has awaited something that was cancelled")
        failure.__cause__ = error
        return failure

    async def _result_of(self, result: object) -> object:
        return await self._wait(partial(finished, result)) if needs_awaiting(result) else result

    async def _on_failure(self, records: list[Record[Any, Any]], error: Exception) -> None:
        """Retry records later or, once their retries are used up, find the one that fails."""
        key, start = TopicPartition(records[0].topic, records[0].partition), records[0].offset
        failures = self._failures_at(key, start)
        if (0 if failures is None else failures.count) < len(self._delays):
            await self._wait(partial(self._retry_later, key, start, error, records=len(records)))
            return
        done, failure = (0, error) if len(records) == 1 else await self._bisect(key, records)
        if failure is None:
            offset = records[done - 1].offset + 1 if done else start
            await self._wait(partial(self._continue_at, key, offset))
        elif await self._is_skipped(records[done], failure):
            _log.warning("on_error has skipped %s-%d offset %d: %r", *key, records[done].offset, failure)
            await self._wait(partial(self._pass, records[done], has_more=done + 1 < len(records)))
        else:
            await self._wait(partial(self._retry_later, key, records[done].offset, failure, is_stuck=True))

    async def _bisect(
        self, key: TopicPartition, records: list[Record[Any, Any]]
    ) -> tuple[int, Exception | None]:
        """Handle a failed batch in halves. Returns how many records have succeeded, and the error of the next
        one if that has failed alone.
        """
        consumer = self._consumer
        cursor = consumer._fetcher.cursors.get(key)
        start, end = 0, len(records)
        while start < end and cursor is not None and consumer._fetcher.cursors.get(key) is cursor:
            if self._is_stopping or consumer._closed or consumer._is_fenced():
                break
            size = max(1, (end - start) // 2)
            error = await self._call(records[start : start + size])
            if error is None:
                start += size
            elif size == 1:
                return start, error
            else:
                end = start + size
        return start, None

    async def _is_skipped(self, record: Record[Any, Any], error: Exception) -> bool:
        if self._on_error is None:
            return False
        try:
            verdict = await self._result_of(self._on_error(record, error))
        except (Exception, asyncio.CancelledError) as raised:  # holds up only this partition
            failure = self._as_failure(raised)
            _log.warning("on_error has failed, so the record is not skipped", exc_info=failure)
            return False
        is_skip = isinstance(verdict, str) and verdict == "skip"
        if not is_skip and verdict is not None:
            _log.warning("on_error has returned %.100r and not 'skip', so the record is not skipped", verdict)
        return is_skip

    def _failures_at(self, key: TopicPartition, offset: int) -> _Failures | None:
        failures = self._failures.get(key)
        if failures is None or failures.offset != offset:
            return None
        return failures if failures.cursor is self._consumer._fetcher.cursors.get(key) else None

    @property
    def _has_stop(self) -> bool:
        return self._consumer._stop is not None

    # --- on the event loop ------------------------------------------------------------------------------

    async def _begin(self) -> None:
        consumer = self._consumer
        await consumer._opened()
        consumer._check_no_other_reader()
        consumer._begin_loop()
        consumer._reading_task.forget()
        consumer._is_run_stopping = lambda: self._is_stopping
        consumer._end_run = self._end_for_close

    async def _end(self) -> None:
        consumer = self._consumer
        consumer._is_run_stopping = consumer._end_run = None
        self._has_ended.set()
        if not consumer._closed:
            consumer._put_back()  # if an interrupt or a cancellation has ended the handler

    async def _commit(self) -> None:
        """Commit what has succeeded. The next member reads again what cannot be committed."""
        self._consumer._assignment.asked()
        self._consumer._apply_member_events()
        if not self._is_closing:
            with suppress(CommitFenced, ClientClosed):
                await self._consumer.commit(timeout=COMMIT_SECONDS if self._is_stopping else None)

    async def _load_records(self) -> bool:
        consumer = self._consumer
        return await consumer._fetch_for_program(consumer._wait_for_more, InHand.RECORD, is_for_run=True)

    async def _take_batch(self) -> list[Record[Any, Any]] | None:
        """Return records of one partition, or none after a while. None at the end."""
        consumer, batch = self._consumer, self._batch
        assert batch is not None, "it handles batches"

        def size_from(first: Record[Any, Any]) -> int:
            failures = self._failures_at(TopicPartition(first.topic, first.partition), first.offset)
            return batch if failures is None or failures.stuck_since is None else 1

        take = partial(consumer._poll_one_partition, size_from)
        records = await consumer._fetch_for_program(take, InHand.ALL, is_for_run=True)
        return None if not records and consumer.finished else records

    async def _continue_at(self, key: TopicPartition, offset: int) -> None:
        self._consumer._check()
        self._consumer._put_back((key, offset))

    async def _pass(self, record: Record[Any, Any], *, has_more: bool) -> None:
        """Finish a record that `on_error` has skipped. `has_more`: its batch has later records."""
        consumer, key = self._consumer, TopicPartition(record.topic, record.partition)
        consumer._check()
        if has_more:
            consumer._put_back((key, record.offset + 1))
        elif not consumer._assignment.has_in_hand:  # the consumer has gone back to a bad record
            cursor = consumer._fetcher.cursors.get(key)
            if cursor is not None and consumer._record_reader.position(cursor) == record.offset:
                consumer._read_again(key, record.offset + 1)
                consumer._assignment.moved(cursor)

    async def _retry_later(
        self, key: TopicPartition, offset: int, error: Exception, *, records: int = 1, is_stuck: bool = False
    ) -> None:
        """Commit the records before an offset, and leave its partition alone until the next try is due."""
        consumer = self._consumer
        consumer._check()
        is_gone = consumer._assignment.has_gone(key)
        consumer._put_back((key, offset))
        consumer._assignment.commit_finished(consumer._log_commit_error, may_wait=False)
        if (cursor := consumer._fetcher.cursors.get(key)) is None or is_gone:
            return  # its next reader tries again
        failures = self._failures[key] = self._failures_at(key, offset) or _Failures(cursor, offset)
        if records == 1:
            consumer._report_failure(cursor, offset, error)
        if not is_stuck:
            delay_s = self._delays[failures.count]
            what = "%s-%d: processing has failed for %d record(s) from offset %d; retrying in %g s"
            _log.warning(what, *key, records, offset, delay_s, exc_info=error)
        else:
            if failures.stuck_since is None:
                failures.stuck_since, failures.count = consumer._now(), len(self._delays)
                _log.warning("%s", _stuck_message(consumer._group, key, offset, error), exc_info=error)
            delay_s = STUCK_RETRY.delay_s(failures.count - len(self._delays) + 1, random.random())  # noqa: S311 - jitter
            self._stop_if_overdue(failures, error)
        failures.count += 1
        consumer._read_again(key, consumer._record_reader.position(cursor))  # ends a fetch that has begun
        cursor.retry_at = consumer._now() + delay_s

    def _stop_if_overdue(self, failures: _Failures, error: Exception) -> None:
        """End a run with `stop` once all partitions that are left wait, and this one has for too long."""
        consumer = self._consumer
        assert failures.stuck_since is not None, "it is stuck"
        if not self._has_stop or consumer._now() - failures.stuck_since < consumer._trouble_timeout:
            return
        for key, cursor in consumer._fetcher.cursors.items():
            position = consumer._record_reader.position(cursor)
            its_failures = self._failures_at(key, position)
            is_waiting = cursor.is_held or (its_failures and its_failures.stuck_since)
            if position < (cursor.stop_at or 0) and not is_waiting:
                return
        error.add_note(_stuck_message(consumer._group, failures.cursor.key, failures.offset, error))
        self._error, self._is_stopping = error, True


def _stuck_message(group: str, key: TopicPartition, offset: int, error: Exception) -> str:
    message = f"{key.topic}-{key.partition} waits at offset {offset}, and the other partitions continue"
    if isinstance(error, OffsetOutOfRange):
        return message  # the error has its own remedy
    skipping = skip_command(group, key, offset)
    return f"{message}. Fix the cause or, only if the record itself is at fault, run: {skipping}"

"""One Kafka client's connection, which starts its requests one after another and answers them in order.

A handler can let later requests start early, by returning a `DeferredAnswer`. Their answers still wait for
the earlier ones, since Kafka's clients expect answers in the order of their requests. `framing` creates the
connection, and passes it each complete request.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from kio.schema.errors import ErrorCode

from millpond.errors import MillpondError, Unauthenticated
from millpond_gateway.kafka.calls import Api, Caller, DeferredAnswer, KafkaCall
from millpond_gateway.kafka.handlers import versions
from millpond_gateway.kafka.handlers.sasl import handle_sasl_message
from millpond_gateway.kafka.large import ITEMS_MAX, SMALL_ITEMS_MAX, TimeSlice
from millpond_gateway.kafka.protocol.errors import REASONS, code_of
from millpond_gateway.kafka.protocol.messages import Header, Types, header_of, types_of
from millpond_gateway.kafka.protocol.reading import Malformed, TooManyItems
from millpond_gateway.shared.credential import ANONYMOUS
from millpond_gateway.shared.listener import Link

UNANSWERED_MAX: Final = 64
"""No further request is started while this many are in progress."""
UNANSWERED_BYTES_MAX: Final = 16 << 20
"""No further request is started while those in progress have this many bytes."""
ITEM_BYTES: Final = 256
"""About the memory that an item of a request's lists takes until it is answered."""
LEFT_SECONDS: Final = 5.0
"""How long the requests of a client with acks=0 are still handled after it has disconnected."""

_log: Final = logging.getLogger("millpond")


class _PendingAnswer:
    """A placeholder for one response, which keeps a client's responses in the order of its requests."""

    __slots__ = ("data", "is_done", "large_items", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self.large_items = 0
        """The number of items in the request's lists, if `LargeWork` has admitted the
        request. Otherwise 0.
        """
        self.data = b""
        self.is_done = False


class Connection:
    """The requests and answers of one client. Its link calls `received` for each request, then `lost`."""

    def __init__(self, link: Link, caller: Caller, apis: Mapping[int, Api]) -> None:
        self._link = link
        self._apis = apis
        self._caller = caller
        self._loop = asyncio.get_running_loop()
        self._frames: deque[bytes] = deque()
        """The requests that have arrived completely, and have not been started."""
        self._pending_answers: deque[_PendingAnswer] = deque()
        self._bytes = 0
        """The size of all unanswered requests."""
        self._arrived = 0
        """The bytes received so far of a partial request."""
        self._missing = 0
        """The bytes that it still lacks."""
        self._is_stalled = False
        self._is_lost = False
        self._has_failed = False
        """Whether a request has ended the connection. No further request is started."""
        self._ending: asyncio.TimerHandle | None = None
        """The timer that cancels the remaining requests of a client with acks=0, after it has
        disconnected.
        """
        self._changed = asyncio.Event()
        """Set when a request has arrived, or there may be room to start one."""
        self._tasks: set[asyncio.Task[Any]] = set()
        self._start_task(self._process_requests(), "kafka-client")

    def _start_task(self, work: Any, name: str) -> None:
        task = self._caller.gateway.background.start(work, name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # --- calls from the link ------------------------------------------------------------------------------

    def received(self, frame: bytes) -> None:
        """Queue a complete request."""
        self._frames.append(frame)
        self._caller.received_requests += 1
        self._bytes += len(frame)
        self._arrived = self._missing = 0
        self._pause_or_resume_reading()
        self._changed.set()

    def set_partial_bytes(self, size: int, missing: int = 0) -> None:
        """Record how many bytes of an incomplete request have arrived, and how many are missing."""
        self._arrived = size
        self._missing = missing
        self._pause_or_resume_reading()

    def set_stalled(self, *, is_stalled: bool) -> None:
        """Record that the client has stopped reading, or has resumed."""
        self._is_stalled = is_stalled
        self._pause_or_resume_reading()
        self._changed.set()

    def lost(self) -> None:
        """Handle the end of the connection. If the client waits for answers, its requests are cancelled,
        since it will resend them. A client with acks=0 considers its records delivered, so they are still
        written.
        """
        self.set_partial_bytes(0)
        self._is_lost = True
        if self._caller.wants_answers or self.is_idle:
            self._cancel_and_release()
        else:
            self._ending = self._loop.call_later(LEFT_SECONDS, self._cancel_and_release)
            self.set_stalled(is_stalled=False)

    def _cancel_and_release(self) -> None:
        """Cancel the requests in progress, and release the client."""
        if self._ending is not None:
            self._ending.cancel()
        for task in self._tasks:
            task.cancel()
        self._bytes = 0
        self._pause_or_resume_reading()
        self._caller.gateway.large.release(sum(pending.large_items for pending in self._pending_answers))
        self._pending_answers.clear()
        self._caller.close()

    def end(self, reason: object) -> None:
        """Close the connection, and log why."""
        if self._link.is_open or self._is_lost:
            self._caller.gateway.refusals.closed(str(self._caller), reason)
        self._link.close()

    @property
    def is_idle(self) -> bool:
        """Whether no request is queued or in progress."""
        return not (self._frames or self._pending_answers)

    @property
    def must_authenticate(self) -> bool:
        """Whether the client has to sign in before anything else is served."""
        return self._caller.must_authenticate

    # --- requests -----------------------------------------------------------------------------------------

    @property
    def _has_room(self) -> bool:
        return (
            not self._is_stalled
            and len(self._pending_answers) < UNANSWERED_MAX
            and self._bytes - sum(map(len, self._frames)) < UNANSWERED_BYTES_MAX
        )

    def _pause_or_resume_reading(self) -> None:
        """Pause or resume reading, so that requests arrive no faster than they are handled."""
        is_busy = self._is_stalled or len(self._frames) > UNANSWERED_MAX or self._bytes > UNANSWERED_BYTES_MAX
        unsent = self._link.unsent_bytes if self._is_stalled else 0
        self._link.charge_to(self._caller.cluster.share)
        self._link.regulate(self._bytes + self._arrived, self._missing, unsent, is_busy=is_busy)

    async def _process_requests(self) -> None:
        """Start the queued requests in order, whenever there is room for another."""
        time_slice = TimeSlice()
        while not self._has_failed:
            if self._frames and self._has_room:
                await self._start_request()
                await time_slice.give_way()
            else:
                self._changed.clear()
                await self._changed.wait()
                time_slice = TimeSlice()

    async def _start_request(self) -> None:
        frame = self._frames.popleft()
        self._caller.started_requests += 1
        pending = _PendingAnswer(len(frame))
        self._pending_answers.append(pending)
        REASONS.set({})
        with self._ending_on_error("its message"):
            if self._caller.sign_in is not None and self._caller.sign_in.is_bare:
                answer = await handle_sasl_message(self._caller, self._caller.sign_in, frame)
                self._complete_answer(pending, len(answer).to_bytes(4) + answer)
                return
            header = header_of(frame)
            self._caller.client_id = header.client_id
            with self._ending_on_error(header):
                await self._handle_request(pending, header, frame)

    @contextmanager
    def _ending_on_error(self, what: Header | str) -> Iterator[None]:
        """End the connection if the block fails, so that the client does not wait for an answer for ever."""
        try:
            yield
        except* (Malformed, MillpondError) as errors:
            self._fail(f"{what}: {errors.exceptions[0]}")
        except* Exception:  # a bug of ours
            _log.exception("%s of %s failed", what, self._caller)
            self._fail(f"{what}: the gateway has failed")

    def _fail(self, reason: str) -> None:
        self._has_failed = True
        self.end(reason)

    async def _handle_request(self, pending: _PendingAnswer, header: Header, frame: bytes) -> None:
        if header.key == versions.KEY:
            types, answer = self._answer_api_versions(header, frame)
            self._complete_answer(pending, types.write(header.correlation_id, answer))
            return
        api = self._apis.get(header.key)
        if api is None or not api.lowest <= header.version <= api.highest:
            raise Malformed("the gateway does not answer this request")
        if self._caller.sign_in is not None and not api.before_login:
            raise Malformed("the client has not finished signing in")
        if self._loop.time() >= self._caller.session_ends_at and not api.before_login:
            raise Unauthenticated(reason="its token has expired")
        if self._caller.has_jwt_ended and not api.before_login:
            raise Unauthenticated(reason="its credential has ended")
        types = types_of(header.key, header.version)
        request = await self._decode(pending, partial(types.read, frame, header.end))
        call = KafkaCall(self._caller, request, header.version, types, self._loop.time())
        answer = await self._answer_or_error_response(call, api.handle(call))
        if isinstance(answer, DeferredAnswer):
            self._start_task(self._finish_deferred(pending, header, call, answer.answer), "kafka-answer")
        else:
            await self._send_answer(pending, header, call, answer)
            if self._caller.is_refused:
                self._fail("it has failed to sign in")

    async def _decode(self, pending: _PendingAnswer, read: Callable[[int], tuple[Any, int]]) -> Any:
        """Decode a small request at once. A large request waits for room, and is decoded in a thread. Raises
        Malformed, also for a large request of a client that has not signed in.
        """
        try:
            request, items = read(SMALL_ITEMS_MAX)
        except TooManyItems:
            if self._caller.must_authenticate:
                raise
            request, items = await self._caller.gateway.large.admit(partial(read, ITEMS_MAX))
            pending.large_items = items
        pending.size += items * ITEM_BYTES
        self._bytes += items * ITEM_BYTES
        self._pause_or_resume_reading()
        return request

    async def _finish_deferred(
        self, pending: _PendingAnswer, header: Header, call: KafkaCall, answer: Awaitable[Any]
    ) -> None:
        with self._ending_on_error(header):
            await self._send_answer(pending, header, call, await self._answer_or_error_response(call, answer))

    async def _answer_or_error_response(self, call: KafkaCall, answer: Awaitable[Any]) -> Any:
        """Await a handler's answer. An error of the cluster becomes an error response if the API has one."""
        try:
            return await answer
        except MillpondError as error:
            refusal = call.types.error_response(code_of(error))
            if refusal is None:
                raise
            return refusal

    def _answer_api_versions(self, header: Header, frame: bytes) -> tuple[Types, Any]:
        """Answer ApiVersions. An unsupported version gets an error in version 0."""
        if 0 <= header.version <= versions.HIGHEST:
            types = types_of(versions.KEY, header.version)
            types.read(frame, header.end, SMALL_ITEMS_MAX)
            return types, versions.api_versions(types, self._apis)
        _log.debug("%s sent %s, and is told to use an earlier one", self._caller, header)
        types = types_of(versions.KEY, 0)
        return types, versions.api_versions(types, self._apis, ErrorCode.unsupported_version)

    async def _send_answer(
        self, pending: _PendingAnswer, header: Header, call: KafkaCall, answer: Any
    ) -> None:
        """Log a response's errors, encode it, and send it once all earlier ones are sent."""
        if answer is None:
            self._complete_answer(pending, b"")
            return
        # Clients give up for good at these codes in an ordinary answer. After a close, they sign in again.
        has_ended = ErrorCode.sasl_authentication_failed in REASONS.get()
        has_ended |= ErrorCode.unknown_server_error in REASONS.get() and self._caller.has_jwt_ended
        if has_ended and self._caller.credential != ANONYMOUS and not self._apis[header.key].before_login:
            raise Unauthenticated(reason="its credential has ended")
        call.gateway.refusals.answered(str(self._caller), call.request, answer, REASONS.get())
        write = partial(call.types.write, header.correlation_id, answer)
        is_large = call.types.part_count > SMALL_ITEMS_MAX
        self._complete_answer(pending, await call.gateway.large.run(write) if is_large else write())

    def _complete_answer(self, pending: _PendingAnswer, data: bytes) -> None:
        """Record a request's answer, and send all answers that no longer wait for an earlier one."""
        pending.data = data
        pending.is_done = True
        answers = self._pending_answers
        while answers and answers[0].is_done:
            first = answers.popleft()
            self._bytes -= first.size
            self._caller.gateway.large.release(first.large_items)
            if first.data:
                self._link.write(first.data)
        if self._is_lost and self.is_idle:
            self._cancel_and_release()
        self._pause_or_resume_reading()
        self._changed.set()

"""One Kafka client's connection, which starts its requests one after another and answers them in order."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Mapping
from typing import Any, Final

from kio.schema.errors import ErrorCode

from millpond.errors import MillpondError
from millpond_gateway.kafka.calls import Api, Call, Caller, Later
from millpond_gateway.kafka.handlers import versions
from millpond_gateway.kafka.handlers.sasl import advance
from millpond_gateway.kafka.protocol.errors import code_of
from millpond_gateway.kafka.protocol.messages import Header, Malformed, Types, header_of, types_of
from millpond_gateway.shared.listener import Link

UNANSWERED_MAX: Final = 64
"""No further request is started while this many are in progress."""
UNANSWERED_BYTES_MAX: Final = 16 << 20
"""The same limit for the bytes of those requests."""
LEFT_SECONDS: Final = 5.0
"""How long the requests of a client with acks=0 are still handled after it has disconnected."""

_log: Final = logging.getLogger("millpond")


class _Slot:
    """Holds the position of an answer in the order of one client's answers."""

    __slots__ = ("data", "is_done", "size")

    def __init__(self, size: int) -> None:
        self.size = size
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
        self._slots: deque[_Slot] = deque()
        self._bytes = 0
        """The size of all unanswered requests."""
        self._arrived = 0
        """The bytes received so far of a partial request."""
        self._is_in_line = False
        """Whether the backlog has this connection's partial request registered."""
        self._is_stalled = False
        self._is_lost = False
        self._ending: asyncio.TimerHandle | None = None
        self._changed = asyncio.Event()
        """Set when there is a request, or room to begin one."""
        self._tasks: set[asyncio.Task[Any]] = set()
        self._start(self._work(), "kafka-client")

    def _start(self, work: Any, name: str) -> None:
        task = self._caller.gateway.background.start(work, name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # --- calls from the link ------------------------------------------------------------------------------

    def received(self, frame: bytes) -> None:
        """Queue a complete request."""
        self._frames.append(frame)
        self._count(len(frame))
        self._pause_or_resume_reading()
        self._changed.set()

    def arriving(self, size: int) -> None:
        """Record that this many bytes of an incomplete request have arrived."""
        more, self._arrived = size - self._arrived, size
        self._caller.gateway.backlog.add(more)
        self._pause_or_resume_reading()

    def stalled(self, *, is_stalled: bool) -> None:
        """Record that the client has stopped reading, or has resumed."""
        self._is_stalled = is_stalled
        self._pause_or_resume_reading()
        self._changed.set()

    def lost(self) -> None:
        """Handle the end of the connection. A client that waits for answers will resend its requests. One
        with acks=0 considers its records delivered, so they are still written.
        """
        self.arriving(0)
        self._is_lost = True
        if self._caller.wants_answers or self.is_idle:
            self._end()
        else:
            self._ending = self._loop.call_later(LEFT_SECONDS, self._end)
            self.stalled(is_stalled=False)

    def _end(self) -> None:
        """Cancel the requests in progress, and release the client."""
        if self._ending is not None:
            self._ending.cancel()
        for task in self._tasks:
            task.cancel()
        self._count(-self._bytes)
        self._slots.clear()
        self._caller.left()

    @property
    def is_idle(self) -> bool:
        """Whether no request is queued or in progress."""
        return not (self._frames or self._slots)

    @property
    def must_authenticate(self) -> bool:
        """Whether the client has to sign in before anything else is served."""
        return self._caller.must_authenticate

    def _count(self, size: int) -> None:
        self._bytes += size
        self._caller.gateway.backlog.add(size)

    # --- requests -----------------------------------------------------------------------------------------

    @property
    def _has_room(self) -> bool:
        return (
            not self._is_stalled
            and len(self._slots) < UNANSWERED_MAX
            and self._bytes - sum(map(len, self._frames)) < UNANSWERED_BYTES_MAX
        )

    def _pause_or_resume_reading(self) -> None:
        """Pause or resume reading, so that requests arrive no faster than they are handled."""
        if self._is_lost:
            return
        is_busy = self._is_stalled or len(self._frames) > UNANSWERED_MAX or self._bytes > UNANSWERED_BYTES_MAX
        backlog = self._caller.gateway.backlog
        is_arriving = self._arrived > 0 and not is_busy
        if is_arriving is not self._is_in_line:
            self._is_in_line = is_arriving
            (backlog.begin if is_arriving else backlog.end)(self._pause_or_resume_reading)
        has_to_wait = bool(self._bytes or self._arrived) and not backlog.has_room_for(
            self._pause_or_resume_reading
        )
        if has_to_wait:
            backlog.wait(self._pause_or_resume_reading)
        self._link.set_reading(is_wanted=not (is_busy or has_to_wait))

    async def _work(self) -> None:
        """Begin requests in their order."""
        while True:
            while not (self._frames and self._has_room):
                self._changed.clear()
                await self._changed.wait()
            frame = self._frames.popleft()
            slot = _Slot(len(frame))
            self._slots.append(slot)
            try:
                if self._caller.sign_in is not None and self._caller.sign_in.is_bare:
                    answer = await advance(self._caller, self._caller.sign_in, frame)
                    self._complete_slot(slot, len(answer).to_bytes(4) + answer)
                    continue
                header = header_of(frame)
                self._caller.client_id = header.client_id
                await self._answer(slot, header, frame)
            except (Malformed, MillpondError) as error:
                self._caller.gateway.closed(self._caller.host, error)
                self._link.close()
                return
            except Exception:  # a fault of ours, which must not leave the client without an answer for ever
                _log.exception("a request of a Kafka client at %s failed", self._caller.host)
                self._link.close()
                return

    async def _answer(self, slot: _Slot, header: Header, frame: bytes) -> None:
        if header.key == versions.KEY:
            self._finish(slot, header.correlation_id, *self._versions(header, frame))
            return
        api = self._apis.get(header.key)
        if api is None or not api.lowest <= header.version <= api.highest:
            raise Malformed(f"request {header.key} is not known in version {header.version}")
        if self._caller.sign_in is not None and not api.before_login:
            raise Malformed(f"request {header.key} came before the client had signed in")
        types = types_of(header.key, header.version)
        call = Call(self._caller, types.read(frame, header.end), header.version, types, self._loop.time())
        answer = await self._outcome(call, api.handle(call))
        if isinstance(answer, Later):
            self._start(self._later(slot, header, call, answer.answer), "kafka-answer")
        else:
            self._finish(slot, header.correlation_id, types, answer)
            if self._caller.is_refused:
                self._link.close()

    async def _later(self, slot: _Slot, header: Header, call: Call, answer: Awaitable[Any]) -> None:
        try:
            self._finish(slot, header.correlation_id, call.types, await self._outcome(call, answer))
        except MillpondError as error:
            self._caller.gateway.closed(self._caller.host, error)
            self._link.close()
        except Exception:  # a fault of ours, which must not leave the client without an answer for ever
            _log.exception("a request of a Kafka client at %s failed", self._caller.host)
            self._link.close()

    async def _outcome(self, call: Call, answer: Awaitable[Any]) -> Any:
        """Await a handler's answer. An error of the cluster becomes an error response if the API has one."""
        try:
            return await answer
        except MillpondError as error:
            refusal = call.types.refusal(code_of(error))
            if refusal is None:
                raise
            return refusal

    def _versions(self, header: Header, frame: bytes) -> tuple[Types, Any]:
        if 0 <= header.version <= versions.HIGHEST:
            types = types_of(versions.KEY, header.version)
            types.read(frame, header.end)
            return types, versions.api_versions(types, self._apis)
        types = types_of(versions.KEY, 0)
        return types, versions.api_versions(types, self._apis, ErrorCode.unsupported_version)

    def _finish(self, slot: _Slot, correlation_id: int, types: Types, answer: Any) -> None:
        """Send an answer, when those before it are sent."""
        self._complete_slot(slot, b"" if answer is None else types.write(correlation_id, answer))

    def _complete_slot(self, slot: _Slot, data: bytes) -> None:
        slot.data, slot.is_done = data, True
        slots = self._slots
        while slots and slots[0].is_done:
            first = slots.popleft()
            self._count(-first.size)
            if first.data:
                self._link.write(first.data)
        if self._is_lost and self.is_idle:
            self._end()
        self._pause_or_resume_reading()
        self._changed.set()

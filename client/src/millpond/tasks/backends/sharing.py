"""Lets several processes use one directory, although only one, the *holder*, can open its embedded queues.

The holder answers the calls of the other processes on a Unix socket, with one connection for each call. A
process that finds no holder becomes the holder. A worker has to be the holder, so a holder without a worker
hands the directory over when a worker asks for it.

The names of the calls, and the types of their arguments and results, are a protocol between processes, which
may have different versions.

`thread` opens a `SharedDirectory` as the backend of each app with a directory.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import cache
from pathlib import Path
from types import GenericAlias
from typing import Any, Final, get_type_hints

from msgspec import Raw, msgpack

from millpond._jobs.backend_types import Place
from millpond._platform import system
from millpond._platform.background import Tasks
from millpond.tasks._rules.port import Page, Port, Written, page_of
from millpond.tasks.backends.base import LaneWorker, RealPort
from millpond.tasks.backends.directory import DirectoryPort, Offsets
from millpond.wire.errors import (
    ERRORS,
    DirectoryInUse,
    ErrorCode,
    MillpondError,
    OperationTimeout,
    Outcome,
    StorageFailed,
    UnsupportedFormat,
)

ADDRESS: Final = "holder"
"""The file with the path of the holder's socket."""
SOCKET_PATH_BYTES_MAX: Final = 100
"""About the longest path that systems allow for a socket. Beyond it, the socket is in a temporary
directory.
"""
HAND_OVER_SECONDS: Final = 30.0
"""How long a worker tries to become the holder."""
ABSTAIN_SECONDS: Final = 1.0
"""How long a process that has handed the directory over does not take it back."""
POLL_SECONDS: Final = 0.02
CALLS_MAX: Final = 64
"""The most calls that a process has open at the holder, not counting waits. Each takes a file descriptor."""

_CALLS: Final = frozenset(
    "append repeat unschedule find withdraw purge lanes peek peek_after count".split()
    + "retry_now get put ask wait owners unschedule_many recent_after written_ms".split()
)
"""The methods of `DirectoryPort` that other processes can call."""
_HAND_OVER: Final = "hand_over"
_GREETING: Final = b"1"
"""The holder's promise to answer. A caller sends its call only after this, so without a greeting it knows
that the call has had no effect.
"""


class _NoHolder(Exception):
    """No holder has answered a call, which has had no effect or is safe to repeat. The next
    holder gets it.
    """


class SharedDirectory(RealPort):
    """The backend of an app with a directory. It has the methods of `Port` that `_CALLS` names."""

    def __init__(self, path: Path, timeout: float) -> None:
        self._path = path
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._holder: _Holder | None = None
        """None unless this process holds the directory."""
        self._taking = asyncio.Lock()
        """Held while this process opens or closes the directory."""
        self._turns = asyncio.Semaphore(CALLS_MAX)
        self._abstains_until = 0.0
        """Until this time of the event loop, the process does not take the directory."""
        self._workers = 0

    def __getattr__(self, name: str) -> Any:
        if name not in _CALLS:
            raise AttributeError(name)
        return lambda *arguments: self._call(name, arguments)

    async def page(self, lane: str, place: Place, cursor: Offsets | None) -> Page:
        return page_of(self, lane, *await self.peek_after(lane, place, cursor))

    async def recent(
        self, lane: str, place: Place, cursor: Offsets | None, since_ms: int
    ) -> tuple[list[Written], Offsets | None]:
        found, offsets = await self.recent_after(lane, place, cursor, since_ms)
        return found, offsets or None

    async def _call(self, name: str, arguments: tuple[Any, ...]) -> Any:
        """Run a call in this process if it is the holder, or else in the holder. If there is no holder, try
        to become it.
        """
        deadline = None
        while True:
            with suppress(_NoHolder):
                if self._holder is not None:
                    return await self._holder.call(name, arguments)
                return await self._ask(name, arguments)
            deadline = deadline or self._loop.time() + self._timeout
            if not await self._take():
                if self._loop.time() >= deadline:
                    raise OperationTimeout(
                        what=f"finding the process that holds {self._path}", timeout=self._timeout
                    )
                await asyncio.sleep(POLL_SECONDS)

    async def _take(self) -> bool:
        """Try to become the holder. Returns whether this process is."""
        async with self._taking:
            if self._holder is None and self._loop.time() >= self._abstains_until:
                try:
                    self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
                    with suppress(DirectoryInUse):
                        self._holder = await _Holder.opened(self._path, self._hand_over)
                except OSError as error:
                    raise StorageFailed(path=str(self._path), reason=str(error)) from error
            return self._holder is not None

    async def _ask(self, name: str, arguments: tuple[Any, ...]) -> Any:
        """Pass a call on to the holder in another process. Raises _NoHolder."""
        seconds = max(self._timeout, HAND_OVER_SECONDS)
        if name == "wait":  # its last argument says how long it waits
            seconds += arguments[-1]
        try:
            async with (
                asyncio.timeout(seconds),
                self._connected(takes_turn=name != "wait") as (reader, writer),
            ):
                writer.write(msgpack.encode((name, arguments)))
                writer.write_eof()
                answer = b""
                with suppress(OSError):
                    answer = await reader.read()
        except TimeoutError:
            raise OperationTimeout(
                what=f"a call to the process that holds {self._path}", timeout=seconds
            ) from None
        try:
            code, value = msgpack.decode(answer, type=tuple[str, Raw])
        except ValueError:  # the holder has ended before its answer was complete
            if name != "append":  # every other call can be repeated
                raise _NoHolder from None
            reason = f"the process that held {self._path} has ended"
            raise OperationTimeout(what="enqueueing", timeout=seconds, reason=reason) from None
        if code:
            raise _error_of(ErrorCode(code), msgpack.decode(value))
        if name == _HAND_OVER:
            return None
        _, result_type = _types_of(name)
        return msgpack.decode(value, type=result_type)

    @asynccontextmanager
    async def _connected(
        self, *, takes_turn: bool
    ) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        """Connect to the holder, and await its greeting. `takes_turn`: the call counts towards
        `CALLS_MAX`.
        """
        turn = self._turns if takes_turn else nullcontext()
        async with turn:
            with ExitStack() as stack:
                try:
                    address = (self._path / ADDRESS).read_text(encoding="utf-8")
                    reader, writer = await system.connect_locally(address)
                    stack.callback(writer.transport.abort)
                    await reader.readexactly(len(_GREETING))
                except (OSError, EOFError):
                    raise _NoHolder from None
                yield reader, writer

    # --- workers ----------------------------------------------------------------------------------------

    async def begin_work(self) -> None:
        """Become the holder, by asking the present one to hand the directory over. Raises DirectoryInUse."""
        deadline = self._loop.time() + HAND_OVER_SECONDS
        self._abstains_until = 0.0
        while not await self._take():
            if self._loop.time() >= deadline:
                raise DirectoryInUse(path=str(self._path), holder="another process")
            with suppress(_NoHolder):
                await self._ask(_HAND_OVER, ())
            await asyncio.sleep(POLL_SECONDS)
        self._workers += 1

    def end_work(self) -> None:
        self._workers -= 1

    def open_worker(
        self, lane: str, concurrency: int, rate: float | None, fair: str | None, *, handlers: int
    ) -> AbstractAsyncContextManager[LaneWorker]:
        assert self._holder is not None, "a process with a worker keeps the directory"
        return self._holder.port.open_worker(lane, concurrency, rate, fair, handlers=handlers)

    async def _hand_over(self) -> None:
        """Give up the directory for another process's worker. Raises DirectoryInUse if this one
        has a worker.
        """
        if self._workers:
            raise DirectoryInUse(path=str(self._path), holder=f"the worker in process {os.getpid()}")
        await self.close()
        self._abstains_until = self._loop.time() + ABSTAIN_SECONDS

    async def close(self) -> None:
        holder = self._holder
        self._holder = None
        async with self._taking:
            if holder is not None:
                await holder.close()


class _Holder:
    """The open directory, and the socket on which it answers other processes."""

    def __init__(self, path: Path, hand_over: Callable[[], Awaitable[None]]) -> None:
        self.port = DirectoryPort(path)
        self._hand_over = hand_over
        self._stack = ExitStack()
        self._is_closed = False
        self._waits = Tasks("app")
        self._busy: set[tuple[object, object]] = set()
        """The calls that have to end before the directory is closed: each one's asyncio task, and a mark that
        tells the calls of one task apart.
        """
        self._changed = asyncio.Event()
        """Set whenever such a call ends."""

    @staticmethod
    async def opened(path: Path, hand_over: Callable[[], Awaitable[None]]) -> _Holder:
        holder = _Holder(path, hand_over)
        try:
            await holder._listen(path)
        except BaseException:  # the directory must not stay locked
            await holder.close()
            raise
        return holder

    async def _listen(self, path: Path) -> None:
        address = path / "socket"
        if len(bytes(address)) > SOCKET_PATH_BYTES_MAX:
            address = Path(tempfile.mkdtemp(prefix="millpond-")) / "socket"
            self._stack.callback(shutil.rmtree, address.parent, ignore_errors=True)
        address.unlink(missing_ok=True)
        self._stack.callback(address.unlink, missing_ok=True)
        server = await system.listen_locally(self._answer, str(address))
        self._stack.callback(server.close)
        (path / ADDRESS).write_text(str(address), encoding="utf-8")

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """Surround a call, so that `close` waits for it. Raises _NoHolder once the directory is closing."""
        if self._is_closed:
            raise _NoHolder
        call = asyncio.current_task(), object()
        self._busy.add(call)
        try:
            yield
        finally:
            self._busy.discard(call)
            self._changed.set()

    async def call(self, name: str, arguments: Sequence[Any]) -> Any:
        """Run a call of the holder's own process."""
        with self._calling():
            return await self._run(name, arguments)

    async def _run(self, name: str, arguments: Sequence[Any]) -> Any:
        if name != "wait":
            return await getattr(self.port, name)(*arguments)
        if self._is_closed:
            raise _NoHolder
        # A wait can last long, so it runs in a task that `close` cancels. It then goes to the next holder.
        waiting = self._waits.start(self.port.wait(*arguments), "wait")
        try:
            await asyncio.wait([waiting])
        finally:
            is_cancelled = waiting.cancel() or waiting.cancelled()
        if is_cancelled:
            raise _NoHolder
        return waiting.result()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one call of another process. The answer is an error's code and facts, or else an empty code
        and the result.
        """
        with suppress(_NoHolder, OSError, ValueError), closing(writer), self._calling():
            async with asyncio.timeout(HAND_OVER_SECONDS):
                writer.write(_GREETING)
                name, raw = msgpack.decode(await reader.read(), type=tuple[str, Raw])
            answer: tuple[str, object]
            try:
                if name == _HAND_OVER:
                    await self._hand_over()
                    answer = "", None
                elif name in _CALLS:
                    argument_types, _ = _types_of(name)
                    answer = "", await self._run(name, msgpack.decode(raw, type=argument_types))
                else:
                    raise UnsupportedFormat(what=f"the process that holds the directory has no call {name!r}")
            except MillpondError as error:
                answer = error.code, error.facts()
            async with asyncio.timeout(HAND_OVER_SECONDS):
                writer.transport.set_write_buffer_limits(0)
                writer.write(msgpack.encode(answer, enc_hook=str))
                await writer.drain()

    async def close(self) -> None:
        self._is_closed = True
        self._stack.close()
        await self._waits.stop()
        # A hand-over closes the directory from within its own call, which must not wait for itself.
        while any(task is not asyncio.current_task() for task, _ in self._busy):
            self._changed.clear()
            await self._changed.wait()
        await self.port.close()


@cache
def _types_of(name: str) -> tuple[Any, Any]:
    """Return the types of a call's arguments, as one tuple, and of its result."""
    hints = get_type_hints(getattr(Port, name, None) or getattr(DirectoryPort, name))
    result = hints.pop("return")
    return GenericAlias(tuple, tuple(hints.values())), result


def _error_of(code: ErrorCode, facts: dict[str, Any]) -> MillpondError:
    """Make the error that the holder has answered with."""
    outcome = facts.pop("outcome", None)
    error = ERRORS[code](**facts)
    # Also the default of the class is set on the instance, so that `outcome` is always among the facts.
    error.outcome = error.outcome if outcome is None else Outcome(outcome)
    return error

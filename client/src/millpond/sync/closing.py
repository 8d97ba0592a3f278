"""The base class of the synchronous client's context managers."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, TypeVar

from millpond._runtime.loop_thread import LoopThread
from millpond._runtime.opening import Openable

# Used instead of `Self`, which Jedi resolves to the base class, so that editors would complete nothing.
Entered = TypeVar("Entered", bound="Closing")


class Closing:
    """An object that a `with` block closes, as `async with` closes its asyncio counterpart."""

    _inner: Openable
    _thread: LoopThread

    def __enter__(self: Entered) -> Entered:  # noqa: PYI019 - see `Entered`
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._end(lambda: self._inner.__aexit__(kind, error, trace))

    def _end(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._thread.finish(close)

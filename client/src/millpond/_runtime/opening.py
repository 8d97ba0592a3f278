"""Objects that are opened by `await` or `async with`: clients, producers, consumers."""

from __future__ import annotations

from collections.abc import Generator
from types import TracebackType
from typing import Any, Self, TypeVar

from millpond.wire.errors import ClientClosed

# Used instead of `Self`, which Jedi resolves to the base class, so that editors would complete nothing.
Opened = TypeVar("Opened", bound="Openable")


def not_open(what: str) -> ClientClosed:
    """Return the error for using an object that was never opened."""
    error = ClientClosed(what=what)
    error._is_unopened = True  # noqa: SLF001 - not a fact of the error, so no argument
    return error


class Openable:
    """An object that is opened by awaiting it or by entering it with `async with`, which also closes it.

    Opening an open object does nothing. If opening fails or is cancelled, the object is closed. Subclasses
    implement `_open` and `close`. `close` must work at any time, and more than once.
    """

    __opened = False

    async def _open(self) -> None:
        raise NotImplementedError

    async def close(self, timeout: float | None = None) -> None:
        """Release all resources, within `timeout` seconds if given. Closing again does nothing."""
        raise NotImplementedError

    async def _opened(self) -> Self:
        if not self.__opened:
            self.__opened = True
            try:
                await self._open()
            except BaseException:  # also after a cancellation, nothing may stay half open
                self.__opened = False
                await self.close()
                raise
        return self

    def __await__(self: Opened) -> Generator[Any, None, Opened]:  # noqa: PYI019 - see `Opened`
        return self._opened().__await__()

    async def __aenter__(self: Opened) -> Opened:  # noqa: PYI019 - see `Opened`
        return await self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

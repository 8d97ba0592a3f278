"""Objects that are opened by `await` or `async with`: clients, producers, consumers."""

from __future__ import annotations

from collections.abc import Generator
from types import TracebackType
from typing import Any, Self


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

    def __await__(self) -> Generator[Any, None, Self]:
        return self._opened().__await__()

    async def __aenter__(self) -> Self:
        return await self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

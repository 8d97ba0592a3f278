"""Lets the acknowledgements of many partitions share a message, without delaying one that is alone."""

from __future__ import annotations

from collections.abc import Callable


class Gathering:
    """A context in which streams hold back their rows. They send them when the outermost block ends."""

    def __init__(self) -> None:
        self._depth = 0
        self._senders: list[Callable[[], None]] = []

    def __enter__(self) -> None:
        self._depth += 1

    def __exit__(self, *_error: object) -> None:
        self._depth -= 1
        while self._senders and not self._depth:
            self._senders.pop()()

    def at_end(self, send: Callable[[], None]) -> None:
        """Call `send` at the end of the block, or immediately outside of one."""
        if self._depth:
            self._senders.append(send)
        else:
            send()

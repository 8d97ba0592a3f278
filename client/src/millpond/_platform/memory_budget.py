"""A limit on the memory of many borrowers, who wait in line for it.

The broker's `receive_memory` and `fetch_memory` and the gateways' `budget` build on it. Each decides who has
to wait, and what happens to a borrower that keeps its memory for too long.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict
from typing import Final, Generic, TypeVar


class Borrower(ABC):
    """One stream, connection or request."""

    size_bytes = 0
    """What it holds. Only its `MemoryBudget` changes this."""
    wanted_bytes = 0
    """What it holds at least, once its turn has come."""

    @abstractmethod
    def on_turn(self) -> None:
        """Called when it has left the line with what it wanted."""


B = TypeVar("B", bound=Borrower)


class MemoryBudget(Generic[B]):
    """Counts what borrowers hold, and serves those who wait in order."""

    def __init__(self, bytes_max: float) -> None:
        self.bytes_max: Final = bytes_max
        self.size_bytes = 0
        """The sum of what all borrowers hold. It may exceed `bytes_max`, since `hold` never waits."""
        self.line: Final[OrderedDict[B, None]] = OrderedDict()
        """The borrowers that wait, in order."""
        self._line_bytes = 0
        """The part of `size_bytes` that the borrowers in `line` hold."""

    def hold(self, borrower: B, size_bytes: int) -> None:
        """Set what a borrower holds, and serve the line. If it waits, it keeps its place."""
        change_bytes = size_bytes - borrower.size_bytes
        borrower.size_bytes = size_bytes
        self.size_bytes += change_bytes
        if self.line:
            if borrower in self.line:
                self._line_bytes += change_bytes
            self._serve()

    def join(self, borrower: B, size_bytes: int, *, is_first: bool = False) -> None:
        """As `hold`, but the borrower also waits for its turn, which may come before this returns."""
        if borrower not in self.line:
            self.line[borrower] = None
            self._line_bytes += borrower.size_bytes
        if is_first:
            self.line.move_to_end(borrower, last=False)
        self.hold(borrower, size_bytes)

    def leave(self, borrower: B, size_bytes: int = 0) -> None:
        """As `hold`, but the borrower no longer waits."""
        if borrower in self.line:
            del self.line[borrower]
            self._line_bytes -= borrower.size_bytes
        self.hold(borrower, size_bytes)

    def _fits(self, _more_bytes: int, /) -> bool:
        """Whether the first in line may have this much more. By default, it may while any memory is left."""
        return self.size_bytes < self.bytes_max

    def _serve(self) -> None:
        while self._serve_first():
            pass

    def _serve_first(self) -> bool:
        """Give the first in line its turn if it fits, and return whether it did."""
        if not self.line:
            return False
        first = next(iter(self.line))
        more_bytes = max(0, first.wanted_bytes - first.size_bytes)
        if not self._fits(more_bytes):
            return False
        del self.line[first]
        self._line_bytes -= first.size_bytes
        first.size_bytes += more_bytes
        self.size_bytes += more_bytes
        first.on_turn()
        return True

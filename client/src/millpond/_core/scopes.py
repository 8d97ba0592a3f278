"""Scopes, such as a transaction's. A scope contains the task or thread that entered it, and the tasks that
are started from there while it is open.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

_entered: Final = ContextVar[tuple["Scope", ...]]("millpond_scopes", default=())

entered: Final = _entered.get
"""The scopes that the caller has entered, the innermost last. Some may have been closed since."""


class Scope:
    """A scope that no task leaves by itself. Any of its tasks or threads may close it for all, by clearing
    `is_open`.
    """

    is_open = True

    def enter(self) -> None:
        """Put the calling task or thread inside the scope."""
        _entered.set((*(each for each in entered() if each.is_open and each is not self), self))

    @property
    def has_caller(self) -> bool:
        """Whether the calling task or thread is inside the scope."""
        return self.is_open and self in entered()

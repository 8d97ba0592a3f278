"""Who is inside of something, such as a transaction: the task or thread that has entered it, and the tasks
that this one starts meanwhile.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

_entered: Final = ContextVar[tuple["Scope", ...]]("millpond_scopes", default=())

entered: Final = _entered.get
"""The scopes that the caller has entered, the innermost last. Some may have been closed since."""


class Scope:
    """Nobody leaves a scope: it is closed, from any task or thread, and for all at once."""

    is_open = True

    def enter(self) -> None:
        """The caller is inside from now on."""
        _entered.set((*(each for each in entered() if each.is_open and each is not self), self))

    @property
    def has_caller(self) -> bool:
        """Whether the caller is inside."""
        return self.is_open and self in entered()

"""Hands out the names of `current().numbered`, as long as each pass asks for them in the same order."""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from types import MappingProxyType
from typing import Any, Final

_seen: Final[ContextVar[Mapping[Any, int]]] = ContextVar("millpond_numbers", default=MappingProxyType({}))
"""By `Numbering`: how many names it had handed out when this branch was started by the body."""


class Numbering:
    """The numbers of one pass. A `branch` is an asyncio task, a thread, or an item of a thread pool."""

    def __init__(self, body_task: Any) -> None:
        self._body_task = body_task
        self._numbers: dict[str, int] = {}
        self._users: dict[str, tuple[Any, int]] = {}
        """For each name: the branch that has used it last, and the `_uses` after that."""
        self._uses = 0

    def next_name(self, name: str) -> str:
        self._numbers[name] = number = self._numbers.get(name, 0) + 1
        return name if number == 1 else f"{name} #{number}"

    def is_in_order(self, name: str, branch: Any) -> bool:
        """Note that a branch uses a name, and return whether that certainly follows the previous use.

        Of two asyncio tasks, the first has to be the body or have ended, and the second has to be the body or
        have been started by it afterwards.
        """
        if hasattr(branch, "done"):
            from millpond.tasks._steps.concurrency.branches import caller_of  # noqa: PLC0415 - it loads asyncio

            branch = caller_of(branch)
        previous, uses = self._users.get(name, (branch, 0))
        self._uses += 1
        self._users[name] = branch, self._uses
        if self._body_task is None or not (hasattr(branch, "done") and hasattr(previous, "done")):
            return previous is branch
        from millpond.tasks._steps.concurrency.branches import set_in  # noqa: PLC0415 - it loads asyncio

        follows = _seen.get().get(self, 0) >= uses and (previous is self._body_task or previous.done())
        set_in(self._body_task, _seen, {self: self._uses})
        return previous is branch or follows

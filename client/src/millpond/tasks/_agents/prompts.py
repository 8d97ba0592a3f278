"""Computes the digests by which a replay recognises an agent's run. They are stored, and must not change."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from datetime import date
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Final, NamedTuple
from uuid import UUID

from millpond._serde.fields import field_names
from millpond.tasks._agents.names import digest_of

DEPS_DEPTH_MAX: Final = 2
"""Dependencies can reference a whole application, so only their outer levels are read."""
DEPS_ITEMS_MAX: Final = 100
"""Larger collections in dependencies are ignored."""


class Digests(NamedTuple):
    prompt: str
    context: str
    """Of the conversation's earlier prompts and the dependencies. It distinguishes runs with one prompt."""
    instructions: str = "0" * 8
    """Unknown if a step precedes the run's first request, such as listing an MCP server's tools."""

    def with_instructions(self, texts: Sequence[str]) -> Digests:
        return self._replace(instructions=digest_of(ascii(texts))[:8])


def digests_of(prompt: Sequence[object] | None, earlier: Sequence[Sequence[object]], deps: object) -> Digests:
    context = [*map(_content_of, earlier), _plain(deps, DEPS_DEPTH_MAX)]
    return Digests(digest_of(ascii(_content_of(prompt or ""))), digest_of(ascii(context))[:8])


def is_opaque(deps: object) -> bool:
    """Whether there are dependencies, and their digest says nothing about them."""
    return deps is not None and not _plain(deps, DEPS_DEPTH_MAX)


def _content_of(prompt: Sequence[object]) -> object:
    return [_plain(part, 1) for part in ([prompt] if isinstance(prompt, str) else prompt)]


def _plain(value: object, depth: int) -> object:
    """Return the plain data in a value. Other objects, such as connections, become None."""
    if isinstance(value, str | int | float | UUID | Decimal | date | PurePath | Enum):
        return str(value)
    if isinstance(value, bytes):
        return hashlib.sha256(value).hexdigest()
    if not depth:
        return None
    if names := field_names(type(value)):
        state = getattr(value, "__dict__", None)  # reading an attribute may query a database
        public = (name for name in names if not name.startswith("_"))
        value = {name: state.get(name) if state else getattr(value, name, None) for name in public}
    if not isinstance(value, dict | list | tuple) or len(value) > DEPS_ITEMS_MAX:
        return None
    if isinstance(value, dict):
        fields = [(_plain(key, 0), _plain(item, depth - 1)) for key, item in list(value.items())]
        return sorted(ascii(field) for field in fields if field[1] is not None)
    return [_plain(item, depth - 1) for item in value]

"""The authenticated identity of a caller."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

Kind = Literal["anonymous", "certificate", "token", "password"]
"""How the caller has authenticated."""


@dataclass(frozen=True, slots=True)
class Principal:
    """A caller's identity. Its permissions come from the rules for its `name` and its `roles`."""

    name: str
    kind: Kind
    roles: tuple[str, ...] = ()


ANONYMOUS: Final = Principal("anonymous", "anonymous")
"""A caller without credentials. Unless the cluster requires security, it may do everything."""

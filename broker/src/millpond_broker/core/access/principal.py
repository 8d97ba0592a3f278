"""Who a call comes from."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

Kind = Literal["anonymous", "certificate", "token", "password"]
"""How the caller has authenticated."""


@dataclass(frozen=True, slots=True)
class Principal:
    """A program or a person. It may do what rules allow to its `name` or to one of its `roles`."""

    name: str
    kind: Kind
    roles: tuple[str, ...] = ()


ANONYMOUS: Final = Principal("anonymous", "anonymous")
"""A caller without credentials. Unless the cluster requires security, it may do everything."""

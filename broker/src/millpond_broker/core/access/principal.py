"""The authenticated identity of a caller."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

Kind = Literal["anonymous", "certificate", "token", "password"]
"""How the caller has authenticated."""


@dataclass(frozen=True, slots=True)
class Principal:
    """A caller's identity. Its permissions come from the rules for its name, groups and roles."""

    name: str
    kind: Kind
    roles: tuple[str, ...] = ()
    is_local: bool = True
    """False if an issuer authenticates it. Its name then begins with the issuer's."""
    groups: frozenset[str] = frozenset()
    """Its groups at the issuer, such as `corp:group:support`."""


ANONYMOUS: Final = Principal("anonymous", "anonymous")
"""A caller without credentials. Unless the cluster requires security, it may do everything."""

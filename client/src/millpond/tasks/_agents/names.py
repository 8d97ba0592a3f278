"""Builds and parses the names of an agent's steps: `SCOPE: OPERATION`, followed by a number if it repeats.

A scope is the name of a run, followed by the id of a tool call if there is one. Names are stored, so their
format must not change.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

CHARACTERS_MAX: Final = 110
"""A step's name has 120 characters, and its number needs the rest."""

_NUMBER: Final = re.compile(r" #\d+$")


def digest_of(text: str) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:16]


def shortened(name: str, characters_max: int = CHARACTERS_MAX) -> str:
    """Return a valid step name. The model chooses the ids of its calls, so they can contain anything."""
    if len(name) <= characters_max and name.isprintable():
        return name
    ending = "".join(filter(str.isprintable, name))[-(characters_max - 20) :]
    return f"{digest_of(name)} …{ending}"


def operation_of(step: str) -> str:
    return _NUMBER.sub("", step).rpartition(": ")[2]


def is_in_scope(step: str, scope: str) -> bool:
    """Whether a step has exactly this scope, even if its name was shortened."""
    return _NUMBER.sub("", step) == shortened(f"{scope}: {operation_of(step)}")

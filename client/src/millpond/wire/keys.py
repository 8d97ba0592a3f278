"""What clients and leaders agree on about single keys of a table: versions, limits, and results."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from millpond.wire.errors import MillpondError
from millpond.wire.needs import Need

ABSENT: Final = 0
"""The version of a key that does not exist. Any other version is the offset of the key's record plus one."""
NO_VERSION: Final = (1 << 63) - 1
"""A version that no key ever has."""
ROUND_WRITES_MAX: Final = 1000
"""The most writes in one *round*: the writes that a client sends together to one partition (rule K4)."""
ROUNDS_MAX: Final = 1 << 21
"""The most rounds of one writer id. A round's number and a position in it must fit into a batch's sequence
number.
"""
MESSAGE_CALLS_MAX: Final = 2000
"""The most reads and writes in one message, which a broker handles without a pause."""


class KeyOutcome(enum.IntEnum):
    """What became of a read or write. The numbers are those of `keys.proto`, which describes each."""

    FAILED = 0
    READ = 1
    WRITTEN = 2
    CONFLICT = 3
    AGAIN = 4
    LOCKED = 5


KEEPS_EXPIRY: Final = -1
"""The `ttl_ms` of a conditional write that keeps the expiry of the version that it replaces."""


class KeyWrite(NamedTuple):
    """A write as its leader gets it. A `ttl_ms` of 0 means that the key does not expire."""

    key: bytes
    value: bytes | None
    if_version: int | None = None
    ttl_ms: int = 0
    if_version_after_write: int | None = None
    """A version that replaces `if_version` if the preceding write of the same round has succeeded."""
    need: Need = "new work"


class KeyResult(NamedTuple):
    """The result of the read or write with this id, and also of the `more` ids that follow it."""

    id: int
    outcome: KeyOutcome
    version: int = ABSENT
    expires_ms: int = 0
    """0: never."""
    value: bytes = b""
    more: int = 0
    error: MillpondError | None = None

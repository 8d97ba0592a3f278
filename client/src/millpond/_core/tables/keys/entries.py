"""The entries and writes of lazy tables, on a cluster and in an embedded queue."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Final, Generic, NamedTuple, TypeVar

from millpond.wire.durations import Duration
from millpond.wire.errors import MillpondError, Outcome, PartialDelivery, VersionConflict
from millpond.wire.keys import ABSENT

K = TypeVar("K")
V = TypeVar("V")

_VERSION_MAX: Final = (1 << 63) - 1


class Entry(NamedTuple, Generic[V]):
    """A key's value and version in a `LazyTable`."""

    value: V
    version: int
    """A number greater than every earlier version of this key, even if the key was deleted in between."""
    expires_at: float | None = None
    """When the key expires, in seconds since the Unix epoch (1970), or None if it has no time to live."""


class Write(NamedTuple, Generic[K, V]):
    """One write for `LazyTable.set_many`."""

    key: K
    value: V | None
    """The new value, or None to delete the key."""
    if_version: int | None = None
    """The version that the key must have, or `ABSENT` if it must not exist. None writes unconditionally."""
    ttl: Duration | None = None
    """Seconds until the key expires. None means never, and is required for a deletion."""


class _SameExpiry(timedelta):
    """A class of its own, since newer Pythons have only one `timedelta(0)`."""


SAME_EXPIRY: Final = _SameExpiry(0)
"""This very object as a `ttl` keeps the key's expiry. Only the leader's clock can do that exactly."""


def updating(key: K, value: V | None, entry: Entry[V] | None, ttl: Duration | None) -> Write[K, V]:
    """Return the write with which `update` replaces an entry."""
    if ttl is None and entry is not None and entry.expires_at is not None:
        ttl = SAME_EXPIRY
    return Write(key, value, ABSENT if entry is None else entry.version, None if value is None else ttl)


def check_lazy_options(**options: object) -> None:
    """Raise TypeError if one of these options of a loaded table is given."""
    for name, value in options.items():
        if value is not None:
            raise TypeError(f"a lazy table takes no {name}: it reads only the keys that it is asked for")


def checked_version(version: object, name: str) -> int:
    """Return a version that a program has passed. Raises TypeError and ValueError."""
    if type(version) is not int:
        raise TypeError(f"{name} must be the version of an entry, or ABSENT, not {type(version).__name__}")
    if not ABSENT <= version <= _VERSION_MAX:
        raise ValueError(f"{name} must be the version of an entry, or ABSENT, not {version}")
    return version


def outcomes_of(results: Sequence[int | MillpondError]) -> list[int | VersionConflict]:
    """Return the result of `set_many`: for each write, its new version or its conflict.

    If all writes have failed otherwise, raise one of their errors, preferably one with an unknown outcome. If
    only some have, raise PartialDelivery.
    """
    decided: list[int | VersionConflict | None] = []
    failed: dict[int, MillpondError] = {}
    for position, result in enumerate(results):
        if isinstance(result, int | VersionConflict):
            decided.append(result)
        else:
            decided.append(None)
            failed[position] = result
    if failed and len(failed) == len(results):
        raise max(failed.values(), key=lambda error: error.outcome is Outcome.UNKNOWN)
    if failed:
        raise PartialDelivery(result=decided, failed=failed)
    return [each for each in decided if each is not None]

"""The table of an embedded queue that is not loaded: `queue.table(lazy=True)`."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Generic, Self

from millpond._core.backoff import Deadline
from millpond._core.tables.keys.coding import Coding
from millpond._core.tables.keys.entries import Entry, Write, checked_version, outcomes_of, updating
from millpond._jobs.owner.change import Partition
from millpond._jobs.owner.change import Write as JobWrite
from millpond._serde.serdes import Key, Value
from millpond.embedded.keys import Keys
from millpond.embedded.shield import Arrivals
from millpond.embedded.spool import POLL_SECONDS
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import MillpondError, OperationTimeout, Outcome, VersionConflict
from millpond.wire.keys import ABSENT, KeyResult

TIMEOUT_SECONDS: Final = 30.0
"""The default `timeout`, as for a client of a cluster."""


class LazyTable(Generic[Key, Value]):
    """A key-value view of an embedded queue that keeps its values on disk.

    Get one from `queue.table(lazy=True)`. It has the same methods as a cluster's lazy table. It is
    thread-safe, and concurrent writes share disk syncs.

    After the queue is opened, calls wait until its key index is built, and raise `OperationTimeout` if that
    takes longer than their `timeout`. Writes can raise the same errors as `Queue.produce`.
    """

    def __init__(
        self,
        keys: Keys,
        coding: Coding[Key, Value],
        call: Callable[[Callable[[], list[KeyResult]]], list[KeyResult]],
        *,
        look: Callable[[], bool],
        arrivals: Arrivals,
        record_bytes_max: int,
    ) -> None:
        """`call` runs a function after the records of other processes have been appended to the logs. `look`
        polls for such records, and returns whether there were any.
        """
        self._keys = keys
        self._coding = coding
        self._call = call
        self._poll_spool = look
        self._arrivals = arrivals
        self._record_bytes_max = record_bytes_max

    def get(self, key: Key, *, timeout: Duration | None = None) -> Entry[Value] | None:
        """Read a key's value and version.

        The result reflects every write that has already returned.

        Args:
            key: The key to read.
            timeout: Seconds to wait for the key index to be built. None means 30.

        Returns:
            The key's entry, or None if the key does not exist or has expired.
        """
        return self._read([key], _deadline(timeout))[0]

    def get_many(self, keys: Iterable[Key], *, timeout: Duration | None = None) -> list[Entry[Value] | None]:
        """Read the values and versions of several keys.

        Args:
            keys: The keys to read.
            timeout: Seconds to wait for the key index to be built. None means 30.

        Returns:
            Each key's entry in input order, with None for a key that does not exist or has expired.
        """
        return self._read(keys, _deadline(timeout))

    def _apply(self, change: Callable[[Partition], Sequence[JobWrite]]) -> None:
        """Let the owner of jobs make a change (see `Keys.apply`)."""

        def apply() -> list[KeyResult]:
            self._keys.apply(change, _deadline(None))
            return []

        self._call(apply)

    def _read(self, keys: Iterable[Key], deadline: Deadline) -> list[Entry[Value] | None]:
        coded = [self._coding.key(key, self._record_bytes_max) for key in keys]
        results = self._call(lambda: self._keys.read(coded, deadline))
        return [
            self._coding.entry(*each, self._keys.partition_of) for each in zip(coded, results, strict=True)
        ]

    def wait(self, key: Key, version: int, *, timeout: Duration | None = None) -> Entry[Value] | None:
        """Wait until a key's version differs from the given one.

        Args:
            key: The key to watch.
            version: The last version that you saw. With `ABSENT`, wait until the key exists.
            timeout: Seconds to wait for a change. None means 30.

        Returns:
            The key's current entry, or None if the key was deleted or has expired.

        Raises:
            OperationTimeout: The key did not change in time.
        """
        checked_version(version, "version")
        deadline = _deadline(timeout)
        while True:
            seen = self._arrivals.count
            (entry,) = self._read([key], deadline)
            if (ABSENT if entry is None else entry.version) != version:
                return entry
            expires_at = entry.expires_at if entry else None
            while expires_at is None or time.time() < expires_at:
                if not (left := deadline.left_s(time.monotonic())):
                    raise _late("waiting for a change of a key", deadline)
                if self._arrivals.wait(seen, min(left, POLL_SECONDS)) or self._poll_spool():
                    break

    def set(
        self,
        key: Key,
        value: Value,
        *,
        if_version: int | None = None,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Store a value for a key and wait until it is durable.

        Args:
            key: The key to set.
            value: The new value. It must not be None; use `delete` to remove a key.
            if_version: Write only if the key has this version. `ABSENT` requires that the key does not exist,
                and None writes unconditionally.
            ttl: Seconds until the key expires. None means no expiry.
            timeout: Seconds to wait for the key index to be built. None means 30.

        Returns:
            The key's new version.

        Raises:
            VersionConflict: The key's version does not match `if_version`.
            TooManyKeys: The key is new and its partition has reached `keys_max`.
        """
        if value is None:
            raise TypeError("a table cannot store None; use delete()")
        return self._write_one(Write(key, value, if_version, ttl), _deadline(timeout))

    def delete(self, key: Key, *, if_version: int | None = None, timeout: Duration | None = None) -> None:
        """Delete a key, whether or not it exists.

        Args:
            key: The key to delete.
            if_version: Delete only if the key has this version. None deletes unconditionally.
            timeout: Seconds to wait for the key index to be built. None means 30.

        Raises:
            VersionConflict: The key's version does not match `if_version`.
        """
        self._write_one(Write(key, None, if_version), _deadline(timeout))

    def set_many(
        self, writes: Iterable[Write[Key, Value]], *, timeout: Duration | None = None
    ) -> list[int | VersionConflict]:
        """Apply several independent writes with a single disk sync.

        Args:
            writes: The writes to apply.
            timeout: Seconds to wait for the key index to be built. None means 30.

        Returns:
            The new version or the `VersionConflict` of each write, in input order.

        Raises:
            PartialDelivery: Some writes failed for a reason other than a conflict. Its `result` has None at
                the indexes in `failed`.
        """
        return outcomes_of(self._write(list(writes), _deadline(timeout)))

    def update(
        self,
        key: Key,
        change: Callable[[Value | None], Value | None],
        *,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Value | None:
        """Atomically replace a key's value with `change(value)`.

        Args:
            key: The key to update.
            change: Takes the current value, or None if the key does not exist, and returns the new value, or
                None to delete the key. It is called again after each conflict with another writer.
            ttl: Seconds until the key expires. None means no expiry.
            timeout: Seconds to allow for all attempts. None means 30.

        Returns:
            The new value.

        Raises:
            OperationTimeout: The update did not succeed in time.
        """
        deadline = _deadline(timeout)
        with self._keys.turn(self._coding.key(key, self._record_bytes_max), deadline):
            return self._update(key, change, ttl, deadline)

    def _update(
        self,
        key: Key,
        change: Callable[[Value | None], Value | None],
        ttl: Duration | None,
        deadline: Deadline,
    ) -> Value | None:
        (entry,) = self._read([key], deadline)
        while True:
            value = change(None if entry is None else entry.value)
            write = updating(key, value, entry, ttl)
            try:
                self._write_one(write, deadline)
            except VersionConflict as conflict:
                entry = conflict.current
            else:
                return value
            if deadline.expired(time.monotonic()):
                raise _late("updating a key", deadline)

    def _write_one(self, write: Write[Key, Value], deadline: Deadline) -> int:
        (result,) = self._write([write], deadline)
        if isinstance(result, MillpondError):
            raise result
        return result

    def _write(self, writes: list[Write[Key, Value]], deadline: Deadline) -> list[int | MillpondError]:
        coded = [self._coding.write(write, self._record_bytes_max) for write in writes]
        if stored := self._coding.replaced(coded):
            if unread := [key for key, result in stored.items() if result is None]:
                stored.update(zip(unread, self._call(lambda: self._keys.read(unread, deadline)), strict=True))
            coded = self._coding.with_unknown_fields(coded, stored)
        results = self._call(lambda: self._keys.write(coded, deadline))
        return [
            self._coding.outcome(write, each.key, result, self._keys.partition_of)
            for write, each, result in zip(writes, coded, results, strict=True)
        ]

    def close(self) -> None:
        """Do nothing, because the key index belongs to the queue."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _deadline(timeout: Duration | None) -> Deadline:
    seconds = TIMEOUT_SECONDS if timeout is None else in_seconds(timeout)
    if not seconds >= 0:
        raise ValueError(f"timeout must be at least 0, not {timeout}")
    return Deadline.after(time.monotonic(), seconds)


def _late(what: str, deadline: Deadline) -> OperationTimeout:
    return OperationTimeout(what=what, timeout=deadline.timeout, outcome=Outcome.NOT_WRITTEN)

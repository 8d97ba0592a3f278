"""Converts a lazy table's keys and writes to bytes, and results to entries.

`lazy_table.py` and `embedded/lazy_table.py` each have a `Coding` for a table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Generic, TypeVar

from millpond._core.producer.draft import current_draft
from millpond._core.tables.keys.entries import SAME_EXPIRY, Entry, Write, checked_version
from millpond._core.tables.stored_values import ValueSerde, may_have_fields, value_serdes
from millpond._serde.serdes import Deserializer, Encode, SerdeContext, Serializer, decode_with, encode_with
from millpond.wire.durations import ttl_ms
from millpond.wire.errors import (
    DeserializationError,
    InvalidRequest,
    MillpondError,
    RecordTooLarge,
    VersionConflict,
)
from millpond.wire.keys import ABSENT, KEEPS_EXPIRY, KeyOutcome, KeyResult, KeyWrite
from millpond.wire.needs import Need, checked_need
from millpond.wire.records.record import Record

K = TypeVar("K")
V = TypeVar("V")

READ_KEYS_MAX: Final = 100_000
"""Bounds the memory for the keys that a table has read."""

PartitionOf = Callable[[bytes], int]
"""Returns the partition of a key."""


class Coding(Generic[K, V]):
    """The serializers of one table. Without them, keys and values are bytes."""

    def __init__(
        self,
        topic: str,
        key_serializer: Serializer[K] | None,
        value_serializer: Serializer[V] | None,
        value_deserializer: Deserializer[V] | None,
        need: Need = "new work",
        *,
        immediate: bool = True,
    ) -> None:
        self.topic: Final = topic
        self._is_immediate = immediate
        self._read_keys: set[bytes] = set()
        """The keys whose writes are updates, since the program has read them. Once it is full, all are."""
        self._need = checked_need(need)
        self._encode_key = None if key_serializer is None else encode_with(key_serializer, "key_serializer")
        self._encode_value = (
            None if value_serializer is None else encode_with(value_serializer, "value_serializer")
        )
        self._decode = (
            None if value_deserializer is None else decode_with(value_deserializer, "value_deserializer")
        )
        self.is_plain: Final = (
            key_serializer is None and value_serializer is None and value_deserializer is None
        )
        """Whether the table has no serializers."""
        self._serde = value_serdes(value_serializer, value_deserializer)[0]
        self._last_read: tuple[bytes, KeyResult] | None = None
        """The key that was read last, with its result. It saves an update from reading the key again."""
        self._of_key = SerdeContext(topic, "key")
        self._of_value = SerdeContext(topic, "value")

    def key(self, key: K, bytes_max: int) -> bytes:
        """Serialize a key. Raises TypeError and RecordTooLarge."""
        if key is None:
            raise TypeError("a key of a table cannot be None")
        data = _serialized(key, self._encode_key, self._of_key)
        if len(data) > bytes_max:
            raise RecordTooLarge(size_bytes=len(data), limit_bytes=bytes_max)
        return data

    def write(self, write: Write[K, V], bytes_max: int) -> KeyWrite:
        """Serialize a write. Raises TypeError, ValueError and RecordTooLarge."""
        if not isinstance(write, Write):
            raise TypeError(f"set_many takes millpond.Write objects, not {type(write).__name__}")
        key = self.key(write.key, bytes_max)
        value = None
        if not self._is_immediate and (draft := current_draft()) is not None:
            if write.value is None or write.if_version == ABSENT:  # as for a lock; a repeat adds nothing up
                draft.lazy_reads.discard((self.topic, key))
            elif (self.topic, key) in draft.lazy_reads:
                self.check_change()
        if write.if_version is not None:
            checked_version(write.if_version, "if_version")
        if write.value is not None:
            value = _serialized(write.value, self._encode_value, self._of_value)
            if len(key) + len(value) > bytes_max:
                raise RecordTooLarge(size_bytes=len(key) + len(value), limit_bytes=bytes_max)
        elif write.ttl is not None:
            raise ValueError("a deletion cannot have a ttl")
        if write.ttl is SAME_EXPIRY:
            return KeyWrite(key, value, write.if_version, KEEPS_EXPIRY, None, self._need)
        return KeyWrite(
            key, value, write.if_version, 0 if write.ttl is None else ttl_ms(write.ttl), None, self._need
        )

    def check_change(self) -> None:
        """Raise InvalidRequest inside a transaction, whose repeat would apply a change of a value again."""
        if not self._is_immediate and current_draft() is not None:
            raise InvalidRequest(
                reason=f"a lazy table cannot change a value of {self.topic!r} as part of a transaction, so a"
                " repeat would change it twice. Use `transaction.set` with a table that is not lazy. If the"
                " change may be repeated, open this table with immediate=True"
            )

    def _is_update(self, write: KeyWrite) -> bool:
        if write.if_version is not None:
            return write.if_version != ABSENT
        return write.key in self._read_keys or len(self._read_keys) >= READ_KEYS_MAX

    def replaced(self, writes: Iterable[KeyWrite]) -> dict[bytes, KeyResult | None]:
        """Return the keys whose stored values `with_unknown_fields` needs, with None for those to be read."""
        if not isinstance(self._serde, ValueSerde):
            return {}
        key, last = self._last_read or (None, None)
        return {
            it.key: last if it.key == key and last is not None and last.version == it.if_version else None
            for it in writes
            if self._is_update(it) and it.value and may_have_fields(it.value)
        }

    def with_unknown_fields(
        self, writes: Sequence[KeyWrite], stored: Mapping[bytes, KeyResult | None]
    ) -> list[KeyWrite]:
        """Add to each write the fields that the deserializer drops from the version that it replaces."""
        kept = []
        for write in writes:
            if (old := stored.get(write.key)) is not None and old.error is not None:
                raise old.error
            is_replaced = (
                old is not None and old.version != ABSENT and write.if_version in (None, old.version)
            )
            if old is not None and is_replaced and write.value:
                value = self._serde.with_unknown_fields(write.value, old.value, self._of_value)
                kept.append(write._replace(value=value))
            else:
                kept.append(write)
        return kept

    def entry(self, key: bytes, result: KeyResult, partition_of: PartitionOf) -> Entry[V] | None:
        """Return the entry that a result describes. Raises its error, and DeserializationError."""
        if result.error is not None:
            raise result.error
        if result.version == ABSENT:
            return None
        value: Any = result.value
        if not self._is_immediate and (draft := current_draft()) is not None:
            draft.lazy_reads.add((self.topic, key))
        if isinstance(self._serde, ValueSerde) and len(self._read_keys) < READ_KEYS_MAX:
            self._read_keys.add(key)
        if self._decode is not None:
            self._last_read = key, result
            try:
                value = self._decode(value, self._of_value)
            except Exception as error:  # the program's function may raise anything
                # A key's version is the offset of its record plus 1.
                record = Record(self.topic, partition_of(key), result.version - 1, 0, key, value)
                raise DeserializationError(record=record, reason=repr(error)) from error
        return Entry(value, result.version, result.expires_ms / 1000 if result.expires_ms else None)

    def outcome(
        self, write: Write[K, V], key: bytes, result: KeyResult, partition_of: PartitionOf
    ) -> int | MillpondError:
        """Return the version that a write has got, its conflict, or its error."""
        if result.outcome is not KeyOutcome.CONFLICT:
            return result.error or result.version
        try:
            current = self.entry(key, result, partition_of)
        except DeserializationError as error:
            return error
        return VersionConflict(key=write.key, expected=write.if_version or ABSENT, current=current)


def _serialized(item: object, encode: Encode | None, context: SerdeContext) -> bytes:
    data = item if encode is None else encode(item, context)
    if type(data) is not bytes:
        raise TypeError(
            f"a {context.field} must be bytes, not {type(data).__name__}; see {context.field}_serializer"
        )
    return data

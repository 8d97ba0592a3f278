"""Keeps what a table's deserializer cannot represent: unreadable values, and fields that its model lacks.

Tables in memory, in the cluster and embedded, hold a `Stored` in place of such a value. Lazy tables use
`with_unknown_fields` through `_core/tables/keys/coding.py`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from millpond._serde.serdes import Decode, Encode, SerdeContext, decode_with, encode_with
from millpond._serde.unknown_fields import unknown_field
from millpond.wire.errors import DeserializationError, InvalidRecord

_UNREADABLE_KEYS_MAX: Final = 1000
"""One is enough for the error, but some may be deleted later in the log."""
_SCHEMA_PREFIX_BYTES: Final = 5
"""A zero byte and a schema id precede the values of a schema registry's serializers."""


@dataclass(slots=True)
class Stored:
    """A value with the bytes that it was read from. Only the bytes are compared."""

    data: bytes
    value: Any = field(default=None, compare=False)
    error: DeserializationError | None = field(default=None, compare=False)
    """Why there is no `value`."""
    was_read: bool = field(default=False, compare=False)
    """Whether the program has looked the key up, so that its writes of the key are updates."""


def value_of(held: Any) -> Any:
    """Return the value that a table holds for a key. Raises DeserializationError."""
    if type(held) is not Stored:
        return held
    if (error := held.error) is not None:
        reason = (
            f"{error.reason}. Use a deserializer that reads it, or `set` or `delete` key {error.record.key!r}"
        )
        raise DeserializationError(record=error.record, reason=reason) from error.__cause__
    held.was_read = True
    return held.value


def values_of(held: dict[Any, Any]) -> dict[Any, Any]:
    """Return a copy of what a table holds, with the program's values. Raises DeserializationError."""
    held = held.copy()
    has_stored = Stored in map(type, held.values())
    return {key: value_of(each) for key, each in held.items()} if has_stored else held


def keep_lookups(held: Mapping[Any, Any], changes: Iterable[tuple[Any, Any]]) -> None:
    """Pass `was_read` on to the keys' new values. The program may still write what it has read earlier."""
    for key, new in changes:
        if type(old := held.get(key)) is Stored and old.was_read and type(new) is Stored:
            new.was_read = True


def is_unreadable(held: Any) -> bool:
    """Whether `value_of` would raise."""
    return type(held) is Stored and held.error is not None


def changed_value(held: Any) -> Any:
    """Return a readable value for `on_change`, which does not count as a lookup."""
    return held.value if type(held) is Stored else held


class UnreadableKeys:
    """The keys that a loading table has left out, and that were not deleted since."""

    def __init__(self) -> None:
        self._errors: dict[bytes, DeserializationError] = {}

    def note(self, error: DeserializationError) -> None:
        """Note a record whose key cannot be deserialized."""
        record: Any = error.record
        if record.value is None:
            self._errors.pop(record.key, None)
        elif len(self._errors) < _UNREADABLE_KEYS_MAX:
            self._errors[record.key] = error

    def check(self, readable_count: int) -> None:
        """Raise DeserializationError if the table would seem empty, because it can read none of its keys."""
        if self._errors and not readable_count:
            error = next(iter(self._errors.values()))
            reason = (
                f"{error.reason}. The table can read none of its keys: use the key type that wrote them,"
                " such as Json(UUID) for quoted keys and Plain(UUID) for others, or delete them as bytes"
            )
            raise DeserializationError(record=error.record, reason=reason) from error.__cause__


class _Update(NamedTuple):
    value: Any
    replaced: bytes


def replacing(held: Any, value: Any) -> Any:
    """Return what to pass to `ValueSerde.encode` for a key's new value. `held` is what the table holds."""
    is_update = type(held) is Stored and held.was_read and value is not None
    return _Update(value, held.data) if is_update else value


class ValueSerde(NamedTuple):
    """The serializers of a table's values, extended so that an update keeps unknown fields."""

    encode_value: Encode
    decode_value: Decode

    def encode(self, value: Any, ctx: SerdeContext, /) -> bytes | None:
        if type(value) is not _Update:
            return self.encode_value(value, ctx)
        return self.with_unknown_fields(self.encode_value(value.value, ctx), value.replaced, ctx)

    def decode(self, data: bytes, ctx: SerdeContext, /) -> Any:
        value = self.decode_value(data, ctx)
        return Stored(data, value) if value is not None and may_have_fields(data) else value

    def with_unknown_fields(self, new: bytes | None, old: bytes, ctx: SerdeContext) -> bytes | None:
        """Return `new` with the fields of `old` that the deserializer drops. Raises InvalidRecord."""
        try:
            value = self.decode_value(old, ctx)
            again = self.encode_value(value, ctx)
        except Exception:  # the write replaces an unreadable value, or the serializer takes other types
            return new
        if new is None or again is None or again == old:
            return new
        start = _json_start(new)
        texts = old[_json_start(old) :], again[_json_start(again) :], new[start:]
        unknown: set[str] = set()
        try:
            sent, known, _ = map(json.loads, texts)
        except ValueError:
            has_later_schema = start and old[:start] > new[:start]
            if has_later_schema and len(old) > len(again):
                raise _erasing("the stored value has a later schema, with") from None
            return new
        unknown_field(sent, value, known, lambda _, name: bool(unknown.add(name)))  # type: ignore[func-returns-value]  # collects all
        if not unknown:
            return new
        merged = new[:start] + _merged(*texts, unknown)
        # A field is not unknown if it has an effect, such as a former name that a validator converts.
        first, second = (self.encode_value(self.decode_value(each, ctx), ctx) for each in (new, merged))
        return merged if first == second else new


def value_serdes(serializer: Any, deserializer: Any) -> tuple[Any, Any]:
    """Return the value serializer and deserializer that a table in memory uses for those of the program."""
    if serializer is None or deserializer in (None, dict, list, str, int, float, json.loads):
        return serializer, deserializer  # it writes no models, or drops nothing
    serde = ValueSerde(
        encode_with(serializer, "value_serializer"), decode_with(deserializer, "value_deserializer")
    )
    return serde, serde


def may_have_fields(data: bytes) -> bool:
    """Whether a value looks like a JSON object or array, or has a schema."""
    return data[:1] in (b"{", b"[", b"\0")


def _erasing(what: str) -> InvalidRecord:
    return InvalidRecord(
        reason=f"this change would erase data: {what} fields that the program's model lacks."
        " Add them to the model, or first remove the key with `table.delete`"
    )


def _json_start(data: bytes) -> int:
    return _SCHEMA_PREFIX_BYTES if data[:1] == b"\0" else 0


def _merged(old: bytes, again: bytes, new: bytes, unknown: set[str]) -> bytes:
    """Apply to the JSON `old` what the program has changed from `again` to `new`. Parts that are not merged
    keep their text, so that no number is rounded.
    """
    import msgspec  # noqa: PLC0415 - it is slow to import

    texts = old, again, new
    kinds = {each.lstrip()[:1] for each in texts}
    if kinds == {b"{"}:
        had, knew, fields = (msgspec.json.decode(each, type=dict[str, msgspec.Raw]) for each in texts)
        for name, part in had.items():
            if name in knew and name in fields:
                fields[name] = msgspec.Raw(
                    _merged(bytes(part), bytes(knew[name]), bytes(fields[name]), unknown)
                )
            elif name in unknown and name not in knew:
                fields.setdefault(name, part)
        return msgspec.json.encode(fields)
    if kinds != {b"["}:
        return new
    olds, agains, news = ([*map(bytes, msgspec.json.decode(each, type=list[msgspec.Raw]))] for each in texts)
    # Items have no identity, so only those that the program has left unchanged can be matched.
    richer: dict[bytes, list[bytes]] = {}
    for stored, item in reversed([*zip(olds, agains, strict=False)]):
        richer.setdefault(item, []).append(_merged(stored, item, item, unknown))
    items = [richer[item].pop() if richer.get(item) else None for item in news]
    lost = (each for item, left in richer.items() for each in left if json.loads(each) != json.loads(item))
    if None in items and any(lost):
        raise _erasing("it alters a list whose items have")
    return b"[%s]" % b",".join(found or item for found, item in zip(items, news, strict=True))

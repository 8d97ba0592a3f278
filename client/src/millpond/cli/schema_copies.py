"""Keeps the meaning of records that `consume -o json` has printed, if this cluster has other schema IDs.

Such a line has a record's bytes, which name a schema by its ID, and what they meant in their own cluster.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from millpond.wire.errors import InvalidRecord
from millpond.wire.schemas.framing import HEAD_BYTES, unframed

if TYPE_CHECKING:
    from millpond.cli.columns import Columns
    from millpond.converter import JsonConverter


async def encoded_values(
    converter: JsonConverter, topic: str, columns: Columns
) -> dict[int, bytes | InvalidRecord]:
    """Return the values that must be replaced, as `JsonConverter.from_json` does."""
    foreign = await _foreign(converter, columns.values, columns.decoded)
    values = (
        [foreign.get(at, value) for at, value in enumerate(columns.values)] if foreign else columns.values
    )
    encoded = await converter.from_json(topic, values)
    for index in foreign.keys() - encoded.keys():
        payload = (columns.values[index] or b"")[HEAD_BYTES:]
        remedy = (
            f"To encode it again, run `millpond schema register {topic}-value FILE` and "
            f"`millpond topic alter {topic} --config schema=required`"
        )
        is_json = _is_same_json(payload, foreign[index])  # then it needs no schema
        encoded[index] = payload if is_json else _refusal("value", remedy)
    for index in await _foreign(converter, columns.keys or (), columns.decoded_keys):
        encoded[index] = _refusal(
            "key", "Copy such records with a consumer and a producer that have serializers"
        )
    return encoded


async def _foreign(
    converter: JsonConverter, column: Sequence[bytes | None], meanings: Sequence[bytes | None] | None
) -> dict[int, bytes]:
    """Return the meaning of each item whose bytes would mean something else here, or nothing."""
    if meanings is None:
        return {}
    rows = enumerate(zip(column, meanings, await converter.to_json(column), strict=False))
    return {
        index: meaning
        for index, (data, meaning, here) in rows
        if meaning is not None and unframed(data or b"") and not _is_same_json(here or b"", meaning)
    }


def _is_same_json(one: bytes, other: bytes) -> bool:
    with suppress(ValueError, RecursionError):
        return json.dumps(json.loads(one), sort_keys=True) == json.dumps(json.loads(other), sort_keys=True)
    return False


def _refusal(field: str, remedy: str) -> InvalidRecord:
    return InvalidRecord(reason=f"its {field} names a schema ID that is unknown or differs here. {remedy}")

"""Conversion of Avro and Protobuf values to and from JSON, using the schema registry.

The command line and the HTTP gateway use it, because their users have no serializers.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from millpond._platform.deferred_imports import importing
from millpond.client import Client
from millpond.wire.errors import InvalidRecord, MillpondError, UnknownSchema, UnknownTopic
from millpond.wire.schemas.framing import SCHEMAS_TOPIC, unframed
from millpond.wire.schemas.json_codecs import AvroCodec, JsonCodec, JsonSchemaCodec, ProtobufCodec

if TYPE_CHECKING:
    from millpond.admin.schemas import Schema

__all__ = ["JsonConverter"]

VALUE_BYTES_MAX: Final = 4 << 20
"""Larger values are not converted, since their objects would take too much memory."""
ENCODED_BYTES_MAX: Final = 64 << 20
"""The limit for all encoded values of one call. A schema's defaults can make them far larger than their JSON.
"""
LOOKUP_SECONDS: Final = 5.0
FRESH_SECONDS: Final = 5.0
"""How long a subject's latest version, or the absence of an id, is remembered."""
CACHE_SECONDS: Final = 300.0
CACHED_MAX: Final = 200
MISSES_MAX: Final = 3
"""The most failed lookups of schemas in one call. Other binary values may begin like a schema's id by chance,
and each would cost a lookup.
"""
TURN_SECONDS: Final = 0.01
"""How long values are converted before other tasks get their turn."""


class _Cached(NamedTuple):
    schema_id: int
    codec: JsonCodec | None
    expires_at: float


class JsonConverter:
    """A converter between JSON and values that are encoded with a registered schema.

    It renders values that carry a schema ID as JSON, and encodes JSON for topics that validate their values.
    Values larger than 4 MiB are not converted. For five seconds after a new schema version is registered, the
    previous one may still be used.

    Args:
        client: A connected client, used to reach the schema registry.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._cache: dict[int | str, _Cached] = {}
        """By schema id, and by subject for its latest version."""

    async def to_json(self, values: Sequence[bytes | None]) -> list[bytes | None]:
        """Convert schema-encoded values to JSON.

        Args:
            values: The record values, as stored.

        Returns:
            One line of JSON for each value, in order. An item is `None` if the value has no schema ID, is too
            large, does not match its schema, or if its schema cannot be fetched.
        """
        found: list[bytes | None] = [None] * len(values)
        if SCHEMAS_TOPIC not in self._client.connection.view.topics:  # asking would create the registry
            return found
        misses = 0
        # A value that names its schema begins with a zero byte.
        named = [(at, value) for at, value in enumerate(values) if value and not value[0]]
        async for index, value in _in_turns(named):
            head = unframed(value)
            if head is None or not head.schema_id or len(value) > VALUE_BYTES_MAX:
                continue
            known = self._cache.get(head.schema_id)
            if (known is None or known.expires_at < time.monotonic()) and misses < MISSES_MAX:
                known = await self._fetch_by_id(head.schema_id, known)
                misses += known.codec is None
            if known is not None and known.codec is not None:
                with suppress(ValueError, RecursionError):
                    found[index] = known.codec.to_json(value)
        return found

    async def from_json(
        self, topic: str, values: Sequence[bytes | None], *, is_text: Callable[[int], bool] | None = None
    ) -> dict[int, bytes | InvalidRecord]:
        """Encode JSON values with the latest schema version of a topic's subject.

        Values are encoded only if that schema is Avro or Protobuf, and the topic has the `schema` setting.

        Args:
            topic: The topic that the values will be sent to.
            values: The values, as JSON.
            is_text: A function that takes a value's index and returns whether the value is plain text. An
                Avro string schema takes such a value as is, even if it looks like JSON.

        Returns:
            A mapping from index to the encoded value, or to an `InvalidRecord` that explains why the value
            was rejected. Values that need no encoding are omitted: tombstones, and values that already have a
            schema ID.

        Raises:
            MillpondError: The registry did not respond.
        """
        connection = self._client.connection
        try:
            its = await connection.topic(topic, connection.deadline(None))
        except UnknownTopic:  # the send will create the topic, or raise this error itself
            return {}
        if its.config.get("schema", "none") == "none":
            return {}
        texts = [(at, value) for at, value in enumerate(values) if value is not None and not unframed(value)]
        if not texts:
            return {}
        with importing:
            from millpond.serde import subject_owner  # noqa: PLC0415 - only topics with schemas need it

        subject = f"{subject_owner(connection, topic)}-value"
        before = self._cache.get(subject)
        latest = (
            await self._latest(subject, before)
            if before is None or before.expires_at < time.monotonic()
            else before
        )
        found = await _encode(subject, latest.codec, texts, is_text)
        is_refused = any(isinstance(each, InvalidRecord) for each in found.values())
        # If the cached version refuses a value, try again with a newer version, if there is one.
        if (
            is_refused
            and latest is before
            and (newer := await self._latest(subject, before)).codec is not latest.codec
        ):
            return await _encode(subject, newer.codec, texts, is_text)
        return found

    async def _fetch_by_id(self, schema_id: int, before: _Cached | None) -> _Cached:
        """Fetch and cache the codec for a schema id. After a failure, keep the earlier codec, if there is
        one.
        """
        try:
            async with asyncio.timeout(LOOKUP_SECONDS):
                schema, _ = await self._client.admin.get_schema_by_id(schema_id)
                return self._remember(
                    schema_id, schema_id, await self._codec(schema_id, schema), CACHE_SECONDS
                )
        except (MillpondError, TimeoutError):
            return self._remember(
                schema_id, schema_id, None if before is None else before.codec, FRESH_SECONDS
            )

    async def _latest(self, subject: str, before: _Cached | None) -> _Cached:
        """Fetch and cache the codec for a subject's latest version. `before` is the cached one, which also
        serves if the registry does not answer.
        """
        if before is not None:  # renew it first, so that concurrent calls use it and do not ask too
            before = self._remember(subject, before.schema_id, before.codec, FRESH_SECONDS)
        try:
            version = await self._client.admin.get_schema(subject, timeout=LOOKUP_SECONDS)
        except UnknownSchema:  # the values are sent as they are, and the broker says what is wrong
            self._cache.pop(subject, None)
            return _Cached(0, None, 0)
        except MillpondError:
            if before is None:
                raise
            return before
        if before is not None and before.schema_id == version.id:
            return before
        assert version.schema is not None, "this is not a list"
        return self._remember(
            subject, version.id, await self._codec(version.id, version.schema), FRESH_SECONDS
        )

    async def _codec(self, schema_id: int, schema: Schema) -> JsonCodec:
        with importing:
            from millpond.serde import avro_type, referenced_schemas  # noqa: PLC0415 - only values with schemas need it

        if schema.kind == "JSON":
            return JsonSchemaCodec()
        if schema.kind == "AVRO":
            return AvroCodec(schema_id, await avro_type(schema, self._client.admin))
        used = await referenced_schemas(schema, self._client.admin)
        return ProtobufCodec(
            schema_id, schema.descriptor, {name: each.descriptor for name, each in used.items()}
        )

    def _remember(self, key: int | str, schema_id: int, codec: JsonCodec | None, seconds: float) -> _Cached:
        self._cache.pop(key, None)
        if len(self._cache) >= CACHED_MAX:
            del self._cache[next(iter(self._cache))]
        self._cache[key] = _Cached(schema_id, codec, time.monotonic() + seconds)
        return self._cache[key]


async def _encode(
    subject: str,
    codec: JsonCodec | None,
    texts: Sequence[tuple[int, bytes]],
    is_text: Callable[[int], bool] | None,
) -> dict[int, bytes | InvalidRecord]:
    found: dict[int, bytes | InvalidRecord] = {}
    if codec is None or isinstance(codec, JsonSchemaCodec):
        return found
    size_bytes = 0
    async for index, text in _in_turns(texts):
        try:
            if len(text) > VALUE_BYTES_MAX:
                raise ValueError(f"JSON of more than {VALUE_BYTES_MAX:,} bytes is not converted")
            if size_bytes > ENCODED_BYTES_MAX:
                raise ValueError(
                    f"the values before it have more than {ENCODED_BYTES_MAX:,} bytes; send fewer"
                )
            if isinstance(codec, AvroCodec) and is_text is not None and is_text(index):
                found[index] = value = codec.from_text(text)
            else:
                found[index] = value = codec.from_json(text)
            size_bytes += len(value)
        except (ValueError, RecursionError) as error:
            reason = "it is nested too deeply" if isinstance(error, RecursionError) else str(error)
            found[index] = InvalidRecord(reason=f"the value does not match {subject}: {reason[-400:]}")
    return found


async def _in_turns(items: Sequence[tuple[int, bytes]]) -> AsyncIterator[tuple[int, bytes]]:
    """Yield the items, and let other tasks run every `TURN_SECONDS`."""
    until = time.monotonic() + TURN_SECONDS
    for item in items:
        yield item
        if time.monotonic() > until:
            await asyncio.sleep(0)
            until = time.monotonic() + TURN_SECONDS

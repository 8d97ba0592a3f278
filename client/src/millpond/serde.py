"""Serializers backed by the schema registry: `JsonSchema`, `Avro` and `Protobuf`.

Each works as both a serializer and a deserializer. They use the wire format of Confluent's serializers, so
either can read what the other writes.

A schema belongs to a subject, which by default is the topic name followed by `-value` or `-key`. The schema's
ID is fetched once: on first use, which blocks the caller, or in advance by `prepare`.

Requires the `schemas` extra.
"""

from __future__ import annotations

import io
import json
from base64 import b64encode
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, Protocol, TypeVar, cast

from millpond._serde.avro_branches import has_ambiguous_union, with_named_branches
from millpond._serde.avro_dates import with_whole_dates
from millpond._serde.models import aliases_of, is_model, pydantic_config, union_members
from millpond._serde.nested_times import with_plain_times
from millpond._serde.serdes import SerdeContext
from millpond._serde.typed_json import Json, classes_in
from millpond._serde.unknown_fields import unwritten_key
from millpond._transport.admin.schemas import ask_now
from millpond._transport.connection.connection import Connection
from millpond.admin.schemas import Schema, SchemaAdmin, SchemaReference, SchemaVersion
from millpond.client import Client
from millpond.wire.companions import PRIORITIES, companion_id
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidRecord, UnknownSchema
from millpond.wire.schemas.avro.from_json_schema import avro_schema_of
from millpond.wire.schemas.avro.reading import Reader
from millpond.wire.schemas.avro.schema import Type, document_of, parse
from millpond.wire.schemas.framing import Framed, Kind, framed, position_in, reference_key, unframed
from millpond.wire.schemas.protobuf import name_at, position_of

if TYPE_CHECKING:
    import typing_extensions

    from millpond.sync import Client as SyncClient

    T = typing_extensions.TypeVar("T", default=Any)
else:
    T = TypeVar("T")

__all__ = [
    "Avro",
    "Json",
    "JsonSchema",
    "Protobuf",
    "ProtobufMessage",
    "SerdeContext",
    "avro_type",
    "referenced_schemas",
    "subject_owner",
]


POLL_SECONDS: Final = 5.0
"""The timeout of a blocking call to the registry. An event loop is blocked meanwhile."""
REMEMBERED_MAX: Final = 1000
"""How many writers' schemas a deserializer remembers."""
BUILT_IN: Final = "google/protobuf/"
"""The path prefix of the files that come with every Protobuf compiler."""


class _BlockingSchemaAdmin(SchemaAdmin):
    """Calls the registry synchronously, blocking the caller even if that is an event loop.

    Its coroutines therefore never suspend.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def _ask_registry(
        self,
        method: str,
        request: dict[str, Any],
        timeout: Duration | None,
        unanswered: list[str] | None = None,
    ) -> Any:
        del timeout, unanswered
        return ask_now(self._connection, method, request, POLL_SECONDS)


def _run_without_loop(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, and return its result."""
    try:
        work.send(None)
    except StopIteration as done:
        found: T = done.value
        return found
    raise AssertionError("it asks at once")


class _SchemaSerde(Generic[T]):
    """The base class of the serializers: finds and caches the schema version to write with."""

    def __init__(
        self,
        client: Client | SyncClient,
        schema: Schema | type | None,
        *,
        subject: str | None,
        register: bool,
    ) -> None:
        inner = client if isinstance(client, Client) else client._inner  # noqa: SLF001 - serializers ask outside of its thread
        self._connection = inner.connection
        self._blocking_admin = _BlockingSchemaAdmin(inner.connection)
        self._admin: SchemaAdmin = inner.admin if client is inner else self._blocking_admin
        self._own = schema
        self._subject = subject
        self._register = register
        self._versions: dict[str, SchemaVersion] = {}
        """The version with which values are written, by subject."""
        self._written_with: dict[int, Schema | None] = {}
        self._accepted: set[object] = set()
        """The record prefixes whose schema is known to describe the reader's class."""

    async def prepare(self, topic: str, field: Literal["key", "value"] = "value") -> None:
        """Fetch the schema for writing to a topic in advance, so that sends do not block on the registry.

        Args:
            topic: The topic that will be written to.
            field: Whether the serializer is used for keys or for values.
        """
        subject = self._subject_of(SerdeContext(topic, field))
        await self._fetch_writer_schema(subject, self._admin)

    async def _fetch_writer_schema(self, subject: str, admin: SchemaAdmin) -> SchemaVersion:
        version = await self._resolve_version(subject, admin)
        await self._compile_schema(version, admin)
        self._versions[subject] = version  # last, so that after a failure the next call asks again
        return version

    def _subject_of(self, ctx: SerdeContext) -> str:
        return self._subject or f"{subject_owner(self._connection, ctx.topic)}-{ctx.field}"

    def _writer_schema(self, ctx: SerdeContext) -> SchemaVersion:
        subject = self._subject_of(ctx)
        return self._versions.get(subject) or _run_without_loop(
            self._fetch_writer_schema(subject, self._blocking_admin)
        )

    def _schema_by_id(self, schema_id: int) -> Schema | None:
        """Return the schema that a record was written with, or None if the registry does not have it."""
        if schema_id not in self._written_with:
            found = None
            with suppress(UnknownSchema):
                found, _ = _run_without_loop(self._blocking_admin.get_schema_by_id(schema_id))
            if len(self._written_with) >= REMEMBERED_MAX:
                self._written_with.clear()
            self._written_with[schema_id] = found
        return self._written_with[schema_id]

    async def _resolve_version(self, subject: str, admin: SchemaAdmin) -> SchemaVersion:
        """Return the version to write with: the subject's latest, or the one with the serializer's own
        schema.
        """
        if self._own is None:
            return await admin.get_schema(subject)
        if self._register:
            return await admin.register_schema(subject, self._own)
        return await admin.find_schema(subject, self._own)

    async def _compile_schema(self, version: SchemaVersion, admin: SchemaAdmin) -> None:
        """Build the validator or parsed schema for writing with a version. Does nothing by default."""


class JsonSchema(_SchemaSerde[T]):
    """A serializer and deserializer for JSON values, validated against a JSON Schema.

    Serializing a value that violates the schema raises `InvalidRecord`, which names the field. If the schema
    has no `$schema` keyword, the first of drafts 7, 2019-09 and 2020-12 that supports all its keywords is
    used.

    Serializing the first message blocks on the registry for up to five seconds, unless you call `prepare`
    first. With a class, deserializing also blocks on the registry the first time it sees each schema ID.

    Args:
        client: A connected client, used to reach the schema registry.
        schema: The JSON Schema, as a string or mapping. Alternatively a dataclass, Pydantic model or msgspec
            struct class, in which case values are its instances. `None` writes with the subject's latest
            version.
        subject: The registry subject. `None` uses the topic name followed by `-value` or `-key`.
        register: Register `schema` under the subject if it is not already there.
        ignore_tags: Read every record as the class, even if its schema's title names another class.
    """

    def __init__(
        self,
        client: Client | SyncClient,
        schema: type[T] | str | Mapping[str, Any] | None = None,
        *,
        subject: str | None = None,
        register: bool = False,
        ignore_tags: bool = False,
    ) -> None:
        from millpond.wire.schemas import json_schema  # noqa: PLC0415 - needs the extra

        self._model: Json[Any] | None = Json(schema, ignore_tags=ignore_tags) if is_model(schema) else None
        self._checks_names = self._model is not None and not ignore_tags
        own = _schema_of(schema, "JSON") if self._model is None else cast("type", schema)
        super().__init__(client, own, subject=subject, register=register)
        self._library = json_schema
        self._validators: dict[int, Any] = {}

    def encode(self, value: T, ctx: SerdeContext) -> bytes:
        """Validate and serialize a value.

        Args:
            value: The key or value to serialize.
            ctx: The topic and field, which determine the default subject.

        Raises:
            InvalidRecord: The value is not JSON, or violates the schema.
        """
        version = self._writer_schema(ctx)
        validator = self._validators[version.id]
        plain = value if self._model is None else json.loads(self._model.encode(value, ctx))
        try:
            if validator.is_valid(plain):
                return framed(version.id, json.dumps(plain, separators=(",", ":"), allow_nan=False).encode())
            error = next(iter(validator.iter_errors(plain)))
        except (TypeError, ValueError) as failure:
            raise InvalidRecord(reason=f"{version.subject}: the value is not JSON: {failure}") from None
        raise InvalidRecord(reason=f"{version.subject}: {self._library.reason_of(error)}")

    def decode(self, data: bytes, _ctx: SerdeContext) -> T:
        """Deserialize JSON, with or without a schema ID prefix.

        Raises:
            ValueError: The data does not match the class, or was written as another class.
        """
        head = unframed(data)
        if self._checks_names and head is not None and head.schema_id not in self._accepted:
            self._check_writer(head.schema_id)
        text = data if head is None else data[head.start :]
        value: T = json.loads(text) if self._model is None else self._model.decode(text)
        return value

    def _check_writer(self, schema_id: int) -> None:
        from millpond._serde.type_tags import check_tag, is_class_name  # noqa: PLC0415 - it imports msgspec

        assert self._model is not None, "only a class has a name to compare"
        if (schema := self._schema_by_id(schema_id)) is not None:
            title = _title_of(json.loads(schema.text)) if schema.kind == "JSON" else ""
            if is_class_name(title) and title != _title_of(self._model.schema()):
                check_tag(self._own, title, "JsonSchema(client, ")
            self._accepted.add(schema_id)

    async def _compile_schema(self, version: SchemaVersion, admin: SchemaAdmin) -> None:
        assert version.schema is not None, "this is not a list"
        used = {
            key: json.loads(each.text)
            for key, each in (await referenced_schemas(version.schema, admin)).items()
        }
        documents = self._library.Documents(json.loads(version.schema.text), used)
        self._validators[version.id] = self._library.validator(documents)


class Avro(_SchemaSerde[T]):
    """A serializer and deserializer for Avro values.

    Serializing a value that violates the schema raises `InvalidRecord`, which names the field. So does a
    key that is not in the schema. A time that `datetime` cannot represent is read as a plain number, and can
    be written as one.

    If `schema` is a model class, the Avro schema follows the model's JSON form, so times, enums and bytes are
    strings. A field with a `default_factory` gets its type's empty value as its Avro default; Python readers
    call the factory instead.

    Serializing the first message blocks on the registry for up to five seconds, unless you call `prepare`
    first. Deserializing also blocks on the registry the first time it sees each schema ID.

    Args:
        client: A connected client, used to reach the schema registry.
        schema: The Avro schema, as a string or mapping. Alternatively a dataclass, Pydantic model or msgspec
            struct class, in which case values are its instances. Values written with another version are
            converted to this schema when read. `None` writes with the subject's latest version.
        subject: The registry subject. `None` uses the topic name followed by `-value` or `-key`.
        register: Register `schema` under the subject if it is not already there.
    """

    def __init__(
        self,
        client: Client | SyncClient,
        schema: type[T] | str | Mapping[str, Any] | None = None,
        *,
        subject: str | None = None,
        register: bool = False,
    ) -> None:
        import fastavro  # noqa: PLC0415 - needs the extra

        self._model: Json[Any] | None = Json(schema) if is_model(schema) else None
        classes = () if self._model is None else classes_in(self._model)
        aliases = {pydantic_config(each).get("title") or each.__name__: aliases_of(each) for each in classes}
        document = (
            schema if self._model is None else json.dumps(avro_schema_of(self._model.schema(), aliases))
        )
        super().__init__(client, _schema_of(document, "AVRO"), subject=subject, register=register)
        self._without_filled_defaults = self._model and _schema_of(
            avro_schema_of(self._model.schema(), aliases, fills_defaults=False), "AVRO"
        )
        """The schema that earlier releases derived from the model. A subject that has it keeps using it."""
        self._library = fastavro
        self._parsed: dict[int, Any] = {}
        """The schemas to write with, by their ids."""
        self._ambiguous: dict[int, Type] = {}
        """By id, the schemas with a union whose branch must be selected by the value's class."""
        self._readers: dict[int, Reader] = {}
        """The readers that decode values, by the id of the schema with which a value was written."""

    def encode(self, value: T, ctx: SerdeContext) -> bytes:
        """Validate and serialize a value.

        Args:
            value: The key or value to serialize.
            ctx: The topic and field, which determine the default subject.

        Raises:
            InvalidRecord: The value violates the schema.
        """
        version = self._writer_schema(ctx)
        schema = self._parsed[version.id]
        plain = value if self._model is None else json.loads(self._model.encode(value, ctx))
        try:
            # The writer alone would turn 1.5 into 1 and "no" into true, and does not name the field.
            try:
                self._library.validate(plain, schema, raise_errors=True)
            except (ValueError, self._library.validation.ValidationError):  # such as for pandas' NaT
                plain = with_plain_times(plain)
                self._library.validate(plain, schema, raise_errors=True)
            if version.id in self._ambiguous:
                plain = with_named_branches(self._ambiguous[version.id], plain, value)
            data = self._write(schema, plain)
        except self._library.validation.ValidationError as error:
            raise InvalidRecord(reason=f"{version.subject}: {error.errors[0]}") from None
        except Exception as error:  # whatever the library raises for a value that does not fit
            raise InvalidRecord(reason=f"{version.subject}: the value does not fit: {error}") from None
        return framed(version.id, data)

    def _write(self, schema: Any, plain: Any) -> bytes:
        """Encode a valid value. Raises ValueError for a key that the schema lacks."""
        try:
            self._library.schemaless_writer(output := io.BytesIO(), schema, plain, strict_allow_default=True)
        except ValueError:  # strict mode also rejects a value that omits a nullable field, which is no loss
            self._library.schemaless_writer(output := io.BytesIO(), schema, plain)
            written = self._library.schemaless_reader(io.BytesIO(output.getvalue()), schema)
            if path := unwritten_key(plain, written):
                raise ValueError(f"the schema has no such field; add or omit it - at `{path}`") from None
        return output.getvalue()

    def decode(self, data: bytes, _ctx: SerdeContext) -> T:
        """Deserialize an Avro value.

        Raises:
            ValueError: The data has no schema ID, or does not match the schema. A mismatch names the field.
        """
        schema_id, start = _parse_schema_prefix(data)
        if schema_id not in self._readers:
            self._readers[schema_id] = _run_without_loop(self._fetch_reader(schema_id, self._blocking_admin))
        plain = self._readers[schema_id].read(data, start, allow_rest=True)
        value: T = plain if self._model is None else self._model.decode(json.dumps(plain).encode())
        return value

    async def _resolve_version(self, subject: str, admin: SchemaAdmin) -> SchemaVersion:
        if self._without_filled_defaults not in (None, self._own):
            with suppress(UnknownSchema):
                return await admin.find_schema(subject, cast("Schema", self._without_filled_defaults))
        return await super()._resolve_version(subject, admin)

    async def _compile_schema(self, version: SchemaVersion, admin: SchemaAdmin) -> None:
        assert version.schema is not None, "this is not a list"
        its = await avro_type(version.schema, admin)
        document = with_whole_dates(document_of(its, set()), self._library.write.LOGICAL_WRITERS)
        self._parsed[version.id] = self._library.parse_schema(document)
        if self._model is not None and has_ambiguous_union(its):
            self._ambiguous[version.id] = its

    async def _fetch_reader(self, schema_id: int, admin: SchemaAdmin) -> Reader:
        schema, _ = await admin.get_schema_by_id(schema_id)
        writer = await avro_type(schema, admin)
        reader = await avro_type(self._own, admin) if isinstance(self._own, Schema) else writer
        return Reader(writer, reader, self._converter, omits_defaults=self._model is not None)

    def _converter(self, its: Type) -> Callable[[Any], Any] | None:
        """Return the function that makes a `datetime`, `Decimal` and so on of a logical type's values."""
        name = "" if its.logical is None else f"{its.kind}-{its.logical.name}"
        if (library_reader := self._library.read.LOGICAL_READERS.get(name)) is None:
            return None
        document = document_of(its, set())

        def convert(value: Any) -> Any:
            try:
                return library_reader(value, document, None)
            except (OverflowError, ValueError):
                if isinstance(value, int):
                    return value
                raise

        return convert


class ProtobufMessage(Protocol):
    """A generated Protobuf message class."""

    DESCRIPTOR: Any

    def SerializeToString(self) -> bytes:  # noqa: N802 - Protobuf's name
        """Serialize the message."""

    @classmethod
    def FromString(cls, data: bytes) -> Any:  # noqa: N802 - likewise
        """Deserialize a message."""


M = TypeVar("M", bound=ProtobufMessage)


class Protobuf(_SchemaSerde[M]):
    """A serializer and deserializer for messages of a generated Protobuf class.

    The schema is the class's `.proto` file.

    Serializing the first message blocks on the registry for up to five seconds, unless you call `prepare`
    first. Deserializing also blocks on the registry the first time it sees each schema ID.

    Args:
        client: A connected client, used to reach the schema registry.
        message: The generated message class.
        subject: The registry subject. `None` uses the topic name followed by `-value` or `-key`.
        register: Register the schema under the subject if it is not already there. Each imported file is
            registered under a subject named after that file.
        ignore_tags: Read every record as `message`, even if it was written as a message with another name.
    """

    def __init__(
        self,
        client: Client | SyncClient,
        message: type[M],
        *,
        subject: str | None = None,
        register: bool = False,
        ignore_tags: bool = False,
    ) -> None:
        self._message = message
        self._checks_names = not ignore_tags
        self._position = position_of(message.DESCRIPTOR)
        super().__init__(client, None, subject=subject, register=register)

    def encode(self, value: M, ctx: SerdeContext) -> bytes:
        """Serialize a message.

        Args:
            value: The key or value to serialize.
            ctx: The topic and field, which determine the default subject.

        Raises:
            InvalidRecord: The value is not an instance of the message class.
        """
        if not isinstance(value, self._message):
            raise InvalidRecord(reason=f"expected {self._message.__name__}, not {type(value).__name__}")
        return framed(self._writer_schema(ctx).id, value.SerializeToString(), self._position)

    def decode(self, data: bytes, _ctx: SerdeContext) -> M:
        """Deserialize a message.

        Raises:
            ValueError: The data has no schema ID, or was written as a message with another name.
        """
        schema_id, start = _parse_schema_prefix(data)
        position, start = position_in(data, start)
        if self._checks_names and (schema_id, position) not in self._accepted:
            self._check_writer(schema_id, position)
        found: M = self._message.FromString(data[start:])
        return found

    def _check_writer(self, schema_id: int, position: tuple[int, ...]) -> None:
        if (schema := self._schema_by_id(schema_id)) is not None:
            own = self._message.DESCRIPTOR
            name = own.full_name.removeprefix(f"{own.file.package}.")
            written = name_at(schema.descriptor, position) if schema.kind == "PROTOBUF" else schema.kind
            if written != name:
                raise ValueError(
                    f"expected {name}, but the record was written as {written}. To read every record as "
                    f"{name}, as after a rename, pass Protobuf(client, {name}, ignore_tags=True)"
                )
            self._accepted.add((schema_id, position))

    async def _resolve_version(self, subject: str, admin: SchemaAdmin) -> SchemaVersion:
        return await self._resolve_proto_file(self._message.DESCRIPTOR.file, subject, admin)

    async def _resolve_proto_file(self, file: Any, subject: str, admin: SchemaAdmin) -> SchemaVersion:
        """Find or register the version for a .proto file, after those of the files that it imports."""
        references = []
        for used in file.dependencies:
            if not used.name.startswith(BUILT_IN):
                version = await self._resolve_proto_file(used, used.name, admin)
                references.append(SchemaReference(name=used.name, subject=used.name, version=version.version))
        text = b64encode(file.serialized_pb).decode()
        schema = Schema(text=text, kind="PROTOBUF", references=tuple(references))
        if self._register:
            return await admin.register_schema(subject, schema)
        return await admin.find_schema(subject, schema)


def subject_owner(connection: Connection, topic: str) -> str:
    """Return the topic whose subject applies: a priority topic such as `orders.high` uses `orders`."""
    name, _, suffix = topic.rpartition(".")
    if suffix == "normal" or suffix not in PRIORITIES:
        return topic
    topics = connection.view.topics
    own = topics.get(topic)
    owner = topics.get(name)
    if owner is None or (own is not None and companion_id(own.topic_id, owner.topic_id) != own.topic_id):
        return topic  # an ordinary topic that is only named like a priority topic
    return name


def _schema_of(schema: object, kind: Kind) -> Schema | None:
    if schema is None:
        return None
    if union_members(schema):
        raise TypeError(f"a schema is one class, not {schema}; put the union in a field of a Pydantic model")
    return Schema(text=schema if isinstance(schema, str) else json.dumps(schema), kind=kind)


def _title_of(document: Any) -> str:
    """Return the title of a JSON Schema's root, which may be a reference to one of its definitions."""
    with suppress(LookupError, TypeError, AttributeError):
        root = document
        for key in () if "title" in document else document["$ref"].split("/")[1:]:
            root = root[key]
        return str(root["title"])
    return ""


def _parse_schema_prefix(data: bytes) -> Framed:
    head = unframed(data)
    if head is None:
        raise ValueError("the message does not name its schema")
    return head


async def avro_type(schema: Schema, admin: SchemaAdmin) -> Type:
    """Parse an Avro schema with the schemas that it references. Raises InvalidSchema."""
    used = [json.loads(each.text) for each in (await referenced_schemas(schema, admin)).values()]
    return parse(json.loads(schema.text), used).type


async def referenced_schemas(schema: Schema, admin: SchemaAdmin) -> dict[str, Schema]:
    """Return all schemas that `schema` references, directly or not, by the keys that brokers give them.

    Each schema comes after those that it references itself.
    """
    found: dict[str, Schema] = {}
    moved: dict[str, str] = {}

    async def add(user: str, references: tuple[SchemaReference, ...]) -> None:
        for reference in references:
            key = moved[reference.name] = reference_key(schema.kind, user, reference.name)
            if key not in found:
                version = await admin.get_schema(reference.subject, reference.version, deleted=True)
                assert version.schema is not None, "this is not a list"
                await add(key, version.schema.references)
                found[key] = version.schema

    await add("", schema.references)
    return found | {name: found[key] for name, key in moved.items() if name not in found}

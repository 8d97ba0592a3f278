"""The `client.admin` methods for the schema registry."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from millpond._serde.models import is_model
from millpond._serde.typed_json import Json, schemas_of
from millpond._transport.admin.schemas import ask
from millpond._transport.connection.connection import Connection
from millpond.wire.as_dict import AsDict, dict_of
from millpond.wire.durations import Duration
from millpond.wire.errors import IncompatibleSchema, Outcome, SchemaProtected, UnknownSchema
from millpond.wire.schemas.framing import Kind


@dataclass(frozen=True, kw_only=True)
class SchemaReference:
    """A reference from one schema to another registered schema."""

    name: str
    """The name under which the schema is imported, spelled as in the importing schema, such as
    in a `$ref`.
    """
    subject: str
    """The subject under which the referenced schema is registered."""
    version: int = 0
    """The version of that subject. 0 means the latest."""


@dataclass(frozen=True, kw_only=True)
class Schema:
    """A JSON Schema, Avro or Protobuf schema."""

    text: str
    """The schema's source text."""
    kind: Kind = "JSON"
    references: tuple[SchemaReference, ...] = ()
    """The other schemas that this one imports."""
    descriptor: bytes = b""
    """For Protobuf, the compiled schema as a serialized `FileDescriptorProto`. The registry fills it in."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        references = [asdict(reference) for reference in self.references]
        return {"kind": self.kind, "schema": self.text, "references": references}


@dataclass(frozen=True, kw_only=True)
class SchemaVersion:
    """One version of a subject in the schema registry."""

    subject: str
    version: int
    id: int
    """The schema's ID, which is the same in every subject that has this schema."""
    deleted: bool = False
    """Whether the version is soft-deleted."""
    schema: Schema | None = None
    """The schema itself. None in listings."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return dict_of(self, without=("schema",)) | ({} if self.schema is None else self.schema.as_dict())


@dataclass(frozen=True, kw_only=True)
class SchemaSettings(AsDict):
    """The schema registry's settings for one subject, or its defaults."""

    compatibility: str | None
    """The compatibility level for new versions, such as `"BACKWARD"`. None if the subject sets
    none itself.
    """
    mode: str | None
    """`"READWRITE"`, `"READONLY"` or `"IMPORT"`. None if the subject sets none itself."""


class SchemaAdmin:
    """The `client.admin` methods that register and read schemas.

    The registry stores schema versions under names called subjects. The topic `orders` uses the subjects
    `orders-value` and `orders-key`.

    Pass a schema as a `Schema`. A JSON Schema can also be a string, a mapping, or a model class: a dataclass,
    a Pydantic model or a msgspec struct. A model class can gain optional fields, because its compatibility
    check assumes that undeclared properties are never written.

    Every call takes a `timeout` in seconds, where None means the client's timeout.
    """

    _connection: Connection

    async def register_schema(
        self,
        subject: str,
        schema: Schema | str | Mapping[str, Any] | type,
        *,
        normalize: bool = False,
        id: int | None = None,  # noqa: A002 - as the registry calls it
        version: int | None = None,
        timeout: Duration | None = None,
    ) -> SchemaVersion:
        """Register a schema as the next version of a subject.

        If the subject already has the schema, nothing changes. Texts that differ only in how they spell a
        schema count as the same schema, and a schema has the same ID in all subjects.

        A schema can have up to 1 MiB and 100 references, whose names must match its `$ref` values. A subject
        can have up to 10,000 versions, and the registry holds up to 256 MiB.

        Args:
            subject: The name under which the versions are stored, such as `orders-value`.
            schema: A `Schema`. A JSON Schema can also be a string, a mapping, or a dataclass, Pydantic model
                or msgspec struct class.
            normalize: Store a new schema with sorted keys or, for Protobuf, in a standard layout.
            id: The ID to give the schema. Allowed only in `"IMPORT"` mode, which requires it.
            version: The version number to use, allowed only in `"IMPORT"` mode. None uses the next one.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The new version, or the existing one that has this schema.

        Raises:
            InvalidSchema: The schema is invalid, references a schema that does not exist, or exceeds a limit.
            IncompatibleSchema: The schema violates the subject's compatibility level.
            SchemaProtected: The subject's mode does not allow the registration.
        """
        request = {
            "subject": subject,
            "normalize": normalize,
            "id": id or 0,
            "version": version or 0,
            "lenient": is_model(schema),
        }
        return _to_schema_version(await self._ask_about(schema, "Register", request, timeout))

    async def find_schema(
        self,
        subject: str,
        schema: Schema | str | Mapping[str, Any] | type,
        *,
        normalize: bool = False,
        deleted: bool = False,
        timeout: Duration | None = None,
    ) -> SchemaVersion:
        """Return the version of a subject that has a given schema.

        Args:
            subject: The subject to search.
            schema: A `Schema`. A JSON Schema can also be a string, a mapping, or a dataclass, Pydantic model
                or msgspec struct class.
            normalize: Normalize the schema before looking it up.
            deleted: Include soft-deleted versions.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            UnknownSchema: The subject does not exist, or does not have this schema.
        """
        request = {
            "subject": subject,
            "normalize": normalize,
            "deleted": deleted,
        }
        return _to_schema_version(await self._ask_about(schema, "Find", request, timeout))

    async def check_schema(
        self,
        subject: str,
        schema: Schema | str | Mapping[str, Any] | type,
        *,
        version: int | None = None,
        normalize: bool = False,
        timeout: Duration | None = None,
    ) -> tuple[str, ...]:
        """Check whether a schema could be a subject's next version, without registering it.

        Args:
            subject: The subject to check against.
            schema: A `Schema`. A JSON Schema can also be a string, a mapping, or a dataclass, Pydantic model
                or msgspec struct class.
            version: Compare with this version only; 0 means the latest. None compares with the same versions
                as a registration would.
            normalize: Normalize the schema before checking it.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The reasons why the schema is incompatible, or an empty tuple if it is compatible.

        Raises:
            InvalidSchema: The schema is invalid, or references a schema that does not exist.
        """
        request = {
            "subject": subject,
            "version": version,
            "normalize": normalize,
            "lenient": is_model(schema),
        }
        return tuple((await self._ask_about(schema, "Check", request, timeout)).reasons)

    async def get_schema(
        self, subject: str, version: int = 0, *, deleted: bool = False, timeout: Duration | None = None
    ) -> SchemaVersion:
        """Return one version of a subject, including its schema.

        Args:
            subject: The name of an existing subject.
            version: The version number. 0 means the latest.
            deleted: Include soft-deleted versions.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            UnknownSchema: The subject or version does not exist.
        """
        request = {"subject": subject, "version": version, "deleted": deleted}
        return _to_schema_version(await self._ask_registry("GetVersion", request, timeout))

    async def get_schema_by_id(
        self,
        id: int,  # noqa: A002 - as the registry calls it
        *,
        timeout: Duration | None = None,
    ) -> tuple[Schema, list[SchemaVersion]]:
        """Look up a schema by its ID.

        Args:
            id: The schema's ID, as in `SchemaVersion.id`.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The schema, and the subject versions that have it.

        Raises:
            UnknownSchema: No schema has this ID.
        """
        found = await self._ask_registry("GetSchema", {"id": id}, timeout)
        return _to_schema(found.schema), [_to_schema_version(each) for each in found.versions]

    async def list_schemas(
        self,
        subject: str | None = None,
        *,
        deleted: bool = False,
        using_version: int | None = None,
        timeout: Duration | None = None,
    ) -> list[SchemaVersion]:
        """List the versions of one subject or of all subjects, without their schemas.

        Args:
            subject: The subject to list. None means all subjects.
            deleted: Include soft-deleted versions.
            using_version: Instead, list the versions that reference this version of `subject`.
            timeout: Seconds to wait. None uses the client's timeout.
        """
        request = {"subject": subject or "", "deleted": deleted, "using_version": using_version or 0}
        return [
            _to_schema_version(each) for each in (await self._ask_registry("List", request, timeout)).versions
        ]

    async def delete_schema(
        self,
        subject: str,
        version: int | None = None,
        *,
        permanent: bool = False,
        timeout: Duration | None = None,
    ) -> tuple[int, ...]:
        """Delete one version of a subject, or all its versions.

        The first deletion is a soft delete: the schema can still be read by its ID, so existing messages stay
        readable. To remove it permanently, delete it again with `permanent`.

        Args:
            subject: The name of an existing subject.
            version: The version to delete; 0 means the latest. None deletes all versions.
            permanent: Permanently remove versions that are already soft-deleted.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The numbers of the deleted versions.

        Raises:
            UnknownSchema: The subject or version does not exist.
            SchemaProtected: Another schema references the version, or the subject is read-only. Also raised
                for a repeated soft delete, and for a permanent delete without a soft delete first.
        """
        if version == 0:  # resolve "latest" first, or a retry would delete the next version too
            version = (await self.get_schema(subject, timeout=timeout)).version
        request = {"subject": subject, "version": version, "permanent": permanent}
        try:
            answer = await self._ask_registry("Delete", request, timeout)
        except (SchemaProtected, UnknownSchema) as error:
            is_done = isinstance(error, UnknownSchema) or error.by.endswith("_deleted")
            # An attempt whose answer was lost has deleted it.
            if error.outcome is Outcome.UNKNOWN and is_done:
                return () if version is None else (version,)
            raise
        return tuple(answer.versions)

    async def schema_settings(
        self, subject: str | None = None, *, timeout: Duration | None = None
    ) -> SchemaSettings:
        """Return a subject's compatibility level and mode.

        Args:
            subject: The subject to describe. None returns the defaults for all subjects.
            timeout: Seconds to wait. None uses the client's timeout.
        """
        request = {"subject": subject or ""}
        return _to_schema_settings(await self._ask_registry("DescribeSettings", request, timeout))

    async def set_schema_settings(
        self,
        subject: str | None = None,
        *,
        compatibility: str | None = None,
        mode: str | None = None,
        force: bool = False,
        timeout: Duration | None = None,
    ) -> SchemaSettings:
        """Change a subject's compatibility level or mode.

        For either setting, None leaves it unchanged and `""` unsets it.

        Args:
            subject: The subject to configure. None changes the defaults for all subjects.
            compatibility: `"BACKWARD"` (the registry's default), `"FORWARD"` or `"FULL"`, each optionally
                with the suffix `_TRANSITIVE`, or `"NONE"`.
            mode: `"READWRITE"`, `"READONLY"` or `"IMPORT"`.
            force: Allow switching to `"IMPORT"` even if schemas already exist.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The settings after the change.

        Raises:
            InvalidRequest: The compatibility level or mode is unknown.
            SchemaProtected: Switching to `"IMPORT"` needs `force`, because schemas already exist.
        """
        request = {"subject": subject or "", "compatibility": compatibility, "mode": mode, "force": force}
        return _to_schema_settings(await self._ask_registry("ChangeSettings", request, timeout))

    async def _ask_about(
        self, schema: Any, method: str, request: dict[str, Any], timeout: Duration | None
    ) -> Any:
        """Send a request about a schema. If a model has two, the second is tried when the first fails."""
        *first, last = schemas_of(Json(schema)) if is_model(schema) else [schema]
        for each in first:
            with suppress(IncompatibleSchema, UnknownSchema):
                response = await self._ask_registry(method, request | _schema_field(each), timeout)
                if not getattr(response, "reasons", None):
                    return response
        return await self._ask_registry(method, request | _schema_field(last), timeout)

    async def _ask_registry(self, method: str, request: dict[str, Any], timeout: Duration | None) -> Any:
        return await ask(self._connection, method, request, self._connection.deadline(timeout))


def _schema_field(schema: Schema | str | Mapping[str, Any]) -> dict[str, Any]:
    if not isinstance(schema, Schema):
        schema = Schema(text=schema if isinstance(schema, str) else json.dumps(schema))
    references = [asdict(reference) for reference in schema.references]
    return {"schema": {"kind": schema.kind, "text": schema.text, "references": references}}


def _to_schema(message: Any) -> Schema:
    return Schema(
        text=message.text,
        kind=message.kind,
        references=tuple(
            SchemaReference(name=each.name, subject=each.subject, version=each.version)
            for each in message.references
        ),
        descriptor=message.file_descriptor,
    )


def _to_schema_version(message: Any) -> SchemaVersion:
    return SchemaVersion(
        subject=message.subject,
        version=message.version,
        id=message.id,
        deleted=message.deleted,
        schema=_to_schema(message.schema) if message.HasField("schema") else None,
    )


def _to_schema_settings(message: Any) -> SchemaSettings:
    return SchemaSettings(compatibility=message.compatibility or None, mode=message.mode or None)

"""The methods of `client.admin` for schemas."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from millpond._core.models import is_model
from millpond._core.typed_json import Json, schemas_of
from millpond._transport.admin.schemas import ask
from millpond._transport.connection import Connection
from millpond.wire.as_dict import AsDict, dict_of
from millpond.wire.durations import Duration
from millpond.wire.errors import IncompatibleSchema, Outcome, SchemaProtected, UnknownSchema
from millpond.wire.schemas import Kind


@dataclass(frozen=True, kw_only=True)
class SchemaReference:
    """A reference to another schema, and the name by which it is imported. Version 0 is the latest."""

    name: str
    subject: str
    version: int = 0


@dataclass(frozen=True, kw_only=True)
class Schema:
    """A schema. `descriptor` is what Protobuf's compiler makes of it: a serialized FileDescriptorProto."""

    text: str
    kind: Kind = "JSON"
    references: tuple[SchemaReference, ...] = ()
    descriptor: bytes = b""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        references = [asdict(reference) for reference in self.references]
        return {"kind": self.kind, "schema": self.text, "references": references}


@dataclass(frozen=True, kw_only=True)
class SchemaVersion:
    """A version of a subject. The same schema has the same `id` everywhere. `schema` is None in listings."""

    subject: str
    version: int
    id: int
    deleted: bool = False
    schema: Schema | None = None

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return dict_of(self, without=("schema",)) | ({} if self.schema is None else self.schema.as_dict())


@dataclass(frozen=True, kw_only=True)
class SchemaSettings(AsDict):
    """A subject's compatibility level for new versions, and its mode, such as READONLY. None means that the
    subject has no setting of its own.
    """

    compatibility: str | None
    mode: str | None


class SchemaAdmin:
    """Registers and reads schemas. Every call takes a `timeout` in seconds.

    A schema is a `Schema`, or for JSON Schema also its text, the object itself, or the class of a dataclass,
    a Pydantic model or a msgspec struct. A class can gain optional fields, because its compatibility check
    assumes that undeclared properties are never written.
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
        """Add a schema as the next version of a subject, and return that version. If the subject already has
        the schema, nothing changes.

        Two texts that only spell a schema differently count as the same schema. With `normalize`, a new
        schema is stored with sorted keys. `id` and `version` can be chosen in mode IMPORT. Raises
        InvalidSchema, IncompatibleSchema and SchemaProtected.

        A schema has the same id in all subjects. It may have 1 MiB and 100 references, named as its own
        `$ref`s spell them. A subject may have 10,000 versions, and the registry 256 MiB.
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
        """Return the version of a subject that has this schema. Raises UnknownSchema."""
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
        """Return the reasons why a schema cannot be a subject's next version; empty if it can.

        With a `version`, it is compared with that one only; 0 is the latest. Raises InvalidSchema.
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
        """Return a version of a subject, by default the latest. Raises UnknownSchema."""
        request = {"subject": subject, "version": version, "deleted": deleted}
        return _to_schema_version(await self._ask_registry("GetVersion", request, timeout))

    async def get_schema_by_id(
        self,
        id: int,  # noqa: A002 - as the registry calls it
        *,
        timeout: Duration | None = None,
    ) -> tuple[Schema, list[SchemaVersion]]:
        """Return the schema with this id, and the versions that have it. Raises UnknownSchema."""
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
        """List the versions of a subject, or of all, without their schemas.

        With `using_version`, list the versions that reference this version of the subject.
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
        """Delete a version of a subject, or all, and return their numbers. Version 0 is the latest.

        A deleted schema can still be read by its id, so that messages stay readable. Deleting it a second
        time, with `permanent`, removes it for good. Raises UnknownSchema, and SchemaProtected if another
        schema uses it.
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
        """Return the settings of a subject, or without one the defaults for all subjects."""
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
        """Change the settings of a subject, or without one the defaults for all subjects, and return them.
        Pass "" to unset a setting.

        `compatibility` is BACKWARD (the default), FORWARD, FULL, each also with _TRANSITIVE, or NONE. `mode`
        is READWRITE, READONLY or IMPORT; IMPORT needs `force` if schemas exist already.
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
        descriptor=message.descriptor,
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

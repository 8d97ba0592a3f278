"""The schema registry with the paths, answers and error codes of Confluent's, so that its clients work.

Confluent's paths `schemas/ids/…` and `schemas/types` also work without their first segment. So
`/schemas/ids/1` is the same as `/schemas/schemas/ids/1`.

It has no `Operation`s, and is not in the OpenAPI document. `app` serves it below `/schemas`, and
`millpond_gateway.process` can also serve it alone on a port of its own.
"""

from __future__ import annotations

import re
from base64 import b64encode
from typing import TYPE_CHECKING, Annotated, Any, Final
from urllib.parse import unquote

import msgspec
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from millpond.admin.schemas import Schema, SchemaReference, SchemaVersion
from millpond.errors import (
    IncompatibleSchema,
    InvalidRequest,
    InvalidSchema,
    MillpondError,
    SchemaProtected,
    UnknownSchema,
)
from millpond_gateway.http.bodies import Body
from millpond_gateway.http.errors import RETRY_AFTER_SECONDS, Refusal, encode, status_of
from millpond_gateway.http.gateway import Gateways
from millpond_gateway.http.origin_checks import Callers, add_challenges
from millpond_gateway.http.requests import parameters_of, parse_json
from millpond_gateway.shared.budget import Budget

if TYPE_CHECKING:
    from millpond.admin import Admin

MEDIA_TYPE: Final = "application/vnd.schemaregistry.v1+json"
METHODS: Final = ("GET", "POST", "PUT", "DELETE")
KINDS: Final = ("JSON", "PROTOBUF", "AVRO")
LEVELS: Final = "BACKWARD BACKWARD_TRANSITIVE FORWARD FORWARD_TRANSITIVE FULL FULL_TRANSITIVE NONE".split()
MODES: Final = "READWRITE READONLY IMPORT".split()
ID_MAX: Final = (1 << 31) - 1
ALL_MAX: Final = 1000
"""The most versions that one answer lists with their schemas, as in Confluent's registry. Callers get further
ones with `offset`.
"""
PARAMETERS: Final = frozenset(
    "deleted deletedOnly defaultToGlobal force format latestOnly limit normalize offset permanent subject"
    " subjectPrefix verbose".split()
)
WITHOUT_EFFECT: Final = frozenset(
    "aliases contextPrefix fetchMaxId findTags lookupDeletedSchema lookupDeletedSubject recursive"
    " referenceFormat".split()
)
"""Parameters that are accepted and ignored. Confluent's clients send them by themselves, for features that
this registry does not have.
"""
SCHEMA_FIELDS: Final = frozenset("schema schemaType references id version subject guid ts deleted".split())
"""The fields that a body with a schema may have. The last four are accepted because clients send back a
version as they have read it.
"""

_MISSING: Final = {"subject": 40401, "version": 40402, "schema": 40403}
"""Confluent's error code for an UnknownSchema, by what is missing."""
_PROTECTED: Final = {
    "subject_deleted": 40404,
    "subject_not_deleted": 40405,
    "version_deleted": 40406,
    "version_not_deleted": 40407,
    "mode": 42205,
    "reference": 42206,
}
"""Confluent's error code for a SchemaProtected, by its reason."""
_WORDS: Final = {
    409: "Schema being registered is incompatible with an earlier schema",
    40401: "Subject not found",
    40402: "Version not found",
    40403: "Schema not found",
    42201: "Invalid schema",
    42202: "The specified version is not a valid version id",
    42203: "Invalid compatibility level",
}
"""How the messages of Confluent's registry begin, by code. Some programs recognize errors by these."""


class Refused(Exception):
    """A request is refused with one of Confluent's error codes, whose first three digits are the HTTP
    status.
    """

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code: Final = code


class SchemaRoutes:
    """Serves the schema registry's API below the path `prefix`."""

    def __init__(self, gateways: Gateways, callers: Callers, budget: Budget, prefix: str = "") -> None:
        self._gateways = gateways
        self._callers = callers
        self._prefix = prefix
        self._budget = budget

    async def answer(self, request: Request) -> Response:
        """Answer one request of the registry's API."""
        # Split the path before it is decoded, since a subject may contain slashes.
        path = request.scope["raw_path"].decode("ascii").partition("?")[0].removeprefix(self._prefix)
        parts = tuple(unquote(part) for part in path.split("/") if part)
        if parts[:1] in (("ids",), ("types",)):
            parts = ("schemas", *parts)
        try:
            self._callers.check(request)
            if parts[:1] == ("associations",):  # Confluent's serializers ask for these, and go on after a 404
                raise Refused(404, "there is no such path")
            with (
                await self._gateways.of_caller(self._callers, request) as gateway,
                Body(self._budget, gateway.cluster.share) as source,
            ):
                body = await _parse_body(request, source)
                asked = _RegistryRequest((await gateway.cluster.client()).admin, request, body)
                answer = await asked.answer(parts)
        except (ValueError, OverflowError) as error:  # this is how the SDK refuses an argument
            return _error_response(request, Refused(422, str(error)))
        except ClientDisconnect:
            return Response(status_code=400)
        except (MillpondError, Refusal, Refused) as error:
            return _error_response(request, error)
        if isinstance(answer, str):
            return Response(answer, media_type=MEDIA_TYPE)
        return Response(encode(answer), media_type=MEDIA_TYPE)


def make_schema_app(gateways: Gateways, callers: Callers, budget: Budget) -> Starlette:
    """Return an application that has nothing but the registry, at the paths that Confluent's has."""
    answer = SchemaRoutes(gateways, callers, budget).answer
    return Starlette(routes=[Route("/{rest:path}", answer, methods=METHODS)])


class _RegistryRequest:
    """One request to the schema registry: routes it by method and path, and calls the admin client."""

    def __init__(self, admin: Admin, request: Request, body: dict[str, Any]) -> None:
        self._admin = admin
        self._method = "GET" if request.method == "HEAD" else request.method
        self._query = _parse_parameters(request)
        self._body = body

    async def answer(self, parts: tuple[str, ...]) -> Any:
        """Return the result for these path segments: an object to encode as JSON, or a text to send as
        it is.
        """
        match parts:
            case ():
                return {}
            case ("schemas", *rest):
                return await self._answer_schemas(tuple(rest))
            case ("subjects",) if self._method == "GET":
                return self._paginate(await self._list_subjects())
            case ("subjects", subject, *rest):
                return await self._answer_subject(subject, tuple(rest))
            case ("compatibility", "subjects", subject, "versions", *rest) if (
                self._method == "POST" and len(rest) < 2
            ):
                return await self._check_compatibility(subject, *rest)
            case ("config" | "mode" as setting, *rest) if len(rest) < 2:
                return await self._answer_setting(setting, *rest)
            case ("contexts",) if self._method == "GET":
                return ["."]
            case ("stats",) if self._method == "GET":
                versions = await self._admin.list_schemas()
                counts = {name: len({getattr(each, name) for each in versions}) for name in ("subject", "id")}
                return {"subjects": counts["subject"], "schemas": counts["id"], "versions": len(versions)}
        raise Refused(404, "there is no such path")

    # --- schemas ----------------------------------------------------------------------------------------

    async def _answer_schemas(self, parts: tuple[str, ...]) -> Any:
        match self._method, *parts:
            case "GET", "types":
                return KINDS
            case ("GET",):
                return await self._list_schemas()
            case "GET", "ids", number, *rest if len(rest) < 2:
                if not _is_id(number):
                    raise Refused(40403, f"{number!r} is not the id of a schema")
                schema, versions = await self._admin.get_schema_by_id(int(number))
                shown = (
                    versions
                    if self._query_flag("deleted")
                    else [each for each in versions if not each.deleted]
                )
                if wanted := self._query.get("subject"):
                    shown = [each for each in shown if each.subject == wanted]
                match rest:
                    case []:
                        return self._schema_fields(schema)
                    case ["schema"]:
                        return self._schema_text(schema)
                    case ["subjects"]:
                        return self._paginate(sorted({each.subject for each in shown}))
                    case ["versions"]:
                        return self._paginate(
                            [{"subject": each.subject, "version": each.version} for each in shown]
                        )
        raise Refused(404, "there is no such path")

    async def _list_schemas(self) -> list[dict[str, Any]]:
        prefix = self._query.get("subjectPrefix", "")
        latest = dict[str, SchemaVersion]()
        found = await self._admin.list_schemas(deleted=self._query_flag("deleted"))
        found = [each for each in found if each.subject.startswith(prefix)]
        if self._query_flag("latestOnly"):
            latest = {each.subject: each for each in found}
            found = list(latest.values())
        return [
            self._version_fields(await self._admin.get_schema(each.subject, each.version, deleted=True))
            for each in self._paginate(found)[:ALL_MAX]
        ]

    def _schema_fields(self, schema: Schema) -> dict[str, Any]:
        """Return a schema's fields as Confluent's registry does, which omits default values."""
        fields: dict[str, Any] = {"schema": self._schema_text(schema)}
        if schema.kind != "AVRO":
            fields["schemaType"] = schema.kind
        if schema.references:
            fields["references"] = [
                {"name": each.name, "subject": each.subject, "version": each.version}
                for each in schema.references
            ]
        return fields

    def _schema_text(self, schema: Schema) -> str:
        is_serialized = self._query.get("format") == "serialized" and schema.kind == "PROTOBUF"
        return b64encode(schema.descriptor).decode() if is_serialized else schema.text

    def _version_fields(self, found: SchemaVersion) -> dict[str, Any]:
        assert found.schema is not None, "this is not a list"
        head = {"subject": found.subject, "id": found.id, "version": found.version}
        return head | self._schema_fields(found.schema) | ({"deleted": True} if found.deleted else {})

    # --- subjects ---------------------------------------------------------------------------------------

    async def _list_subjects(self) -> list[str]:
        prefix = self._query.get("subjectPrefix", "").removeprefix(":*:")
        with_deleted = self._query_flag("deleted") or self._query_flag("deletedOnly")
        found = await self._admin.list_schemas(deleted=with_deleted)
        live = {each.subject for each in found if not each.deleted}
        names = {each.subject for each in found if each.subject.startswith(prefix)}
        return sorted(names - live if self._query_flag("deletedOnly") else names)

    async def _answer_subject(self, subject: str, parts: tuple[str, ...]) -> Any:
        admin = self._admin
        is_permanent = self._query_flag("permanent")
        match self._method, *parts:
            case ("POST",):
                found = await admin.find_schema(
                    subject,
                    self._schema_from_body(),
                    normalize=self._query_flag("normalize"),
                    deleted=self._query_flag("deleted"),
                )
                return self._version_fields(found)
            case ("DELETE",):
                return list(await admin.delete_schema(subject, permanent=is_permanent))
            case "GET", "versions":
                return self._paginate(await self._list_versions(subject))
            case "POST", "versions":
                return await self._register_schema(subject)
            case "GET", "versions", version:
                return self._version_fields(await self._get_version(subject, version))
            case "DELETE", "versions", version:
                number = _parse_version(version)
                return (await admin.delete_schema(subject, number, permanent=is_permanent) or (number,))[0]
            case "GET", "versions", version, "schema":
                found = await self._get_version(subject, version)
                assert found.schema is not None, "this is not a list"
                return self._schema_text(found.schema)
            case "GET", "versions", version, "referencedby":
                found = await self._get_version(subject, version)
                users = await admin.list_schemas(subject, using_version=found.version)
                return self._paginate(sorted({each.id for each in users if not each.deleted}))
        raise Refused(404, "there is no such path")

    async def _get_version(self, subject: str, version: str) -> SchemaVersion:
        return await self._admin.get_schema(
            subject, _parse_version(version), deleted=self._query_flag("deleted")
        )

    async def _list_versions(self, subject: str) -> list[int]:
        with_deleted = self._query_flag("deleted") or self._query_flag("deletedOnly")
        found = await self._admin.list_schemas(subject, deleted=with_deleted)
        if not found:
            raise Refused(40401, f"there is no subject {subject!r}")
        return [each.version for each in found if each.deleted or not self._query_flag("deletedOnly")]

    async def _register_schema(self, subject: str) -> dict[str, Any]:
        numbers = {name: self._body.get(name) or 0 for name in ("id", "version")}
        for name, number in numbers.items():
            if not (type(number) is int and -1 <= number <= ID_MAX):
                raise Refused(42201 if name == "id" else 42202, f"{number!r} is not a valid {name}")
        found = await self._admin.register_schema(
            subject,
            self._schema_from_body(),
            normalize=self._query_flag("normalize"),
            id=max(numbers["id"], 0),
            version=max(numbers["version"], 0),
        )
        return {"id": found.id, "version": found.version}

    async def _check_compatibility(self, subject: str, version: str | None = None) -> dict[str, Any]:
        reasons = await self._admin.check_schema(
            subject,
            self._schema_from_body(),
            version=None if version is None else _parse_version(version),
            normalize=self._query_flag("normalize"),
        )
        answer: dict[str, Any] = {"is_compatible": not reasons}
        return answer | {"messages": reasons} if self._query_flag("verbose") else answer

    def _schema_from_body(self) -> Schema:
        text: Any = self._body.get("schema")
        kind: Any = self._body.get("schemaType") or "AVRO"
        if not isinstance(text, str):
            raise Refused(42201, "`schema` is required, and must be a string")
        if kind not in KINDS:
            raise Refused(42201, f"`schemaType` is one of {', '.join(KINDS)}, not {kind!r}")
        if wrong := [name for name, given in self._body.items() if given and name not in SCHEMA_FIELDS]:
            raise Refused(42201, f"`{wrong[0]}` is not supported")
        references = self._body.get("references") or []
        try:
            found = tuple(msgspec.convert(each, _Reference) for each in references)
        except (msgspec.ValidationError, TypeError) as error:
            raise Refused(42201, f"`references` cannot be read: {error}") from None
        return Schema(
            text=text,
            kind=kind,
            references=tuple(
                SchemaReference(name=each.name, subject=each.subject, version=max(each.version, 0))
                for each in found
            ),
        )

    # --- settings ---------------------------------------------------------------------------------------

    async def _answer_setting(self, name: str, subject: str | None = None) -> dict[str, Any]:
        """Get, set or delete the mode or compatibility level, of a subject or globally. Confluent's registry
        names the compatibility field differently in responses and requests.
        """
        is_mode = name == "mode"
        told = "mode" if is_mode else "compatibilityLevel"
        field, default = ("mode", "READWRITE") if is_mode else ("compatibility", "BACKWARD")
        before = getattr(await self._admin.schema_settings(subject), field)
        if self._method == "PUT":
            return await self._put_setting(field, subject)
        if before is None and subject is not None:
            if self._method != "GET" or not self._query_flag("defaultToGlobal"):
                what = f"subject {subject!r} has no {field} of its own"
                raise Refused(40409 if is_mode else 40408, what)
            before = getattr(await self._admin.schema_settings(), field)
        if self._method == "DELETE":
            await self._store_setting(subject, field, "")
        elif self._method != "GET":
            raise Refused(405, f"{self._method} is not possible here")
        return {told: before or default}

    async def _put_setting(self, field: str, subject: str | None) -> dict[str, Any]:
        value = self._body.get(field)
        known = MODES if field == "mode" else LEVELS
        if unknown := [name for name, given in self._body.items() if given is not None and name != field]:
            raise Refused(422, f"`{unknown[0]}` is not supported")
        if not isinstance(value, str) or value.upper() not in known:
            code = 42204 if field == "mode" else 42203
            raise Refused(code, f"`{field}` is one of {', '.join(known)}, not {value!r}")
        await self._store_setting(subject, field, value.upper())
        return {field: value.upper()}

    async def _store_setting(self, subject: str | None, field: str, value: str) -> None:
        if field == "mode":
            await self._admin.set_schema_settings(subject, mode=value, force=self._query_flag("force"))
        else:
            await self._admin.set_schema_settings(subject, compatibility=value)

    # --- parameters -------------------------------------------------------------------------------------

    def _query_flag(self, name: str) -> bool:
        text = self._query.get(name, "").lower()
        if text not in ("true", "false", ""):
            raise Refused(422, f"`{name}` is true or false, not {text!r}")
        return text == "true"

    def _paginate(self, found: list[Any]) -> list[Any]:
        try:
            first, count = int(self._query.get("offset", 0)), int(self._query.get("limit", -1))
        except ValueError:
            raise Refused(422, "`offset` and `limit` are whole numbers") from None
        first = max(first, 0)
        return found[first : first + count] if count >= 0 else found[first:]


class _Reference(msgspec.Struct):
    name: str
    subject: str
    version: Annotated[int, msgspec.Meta(le=ID_MAX)] = -1


async def _parse_body(request: Request, source: Body) -> dict[str, Any]:
    """Return the JSON object of a POST or PUT. Other requests may only have an empty one."""
    await source.read(request)
    takes_body = request.method in ("POST", "PUT")
    if not takes_body and source.data.strip() in (b"", b"{}", b"null"):
        return {}
    if not takes_body:
        raise Refused(422, f"{request.method} takes its options in the query string, and no body")
    try:
        found: dict[str, Any] = await parse_json(await source.as_json(), dict[str, Any])
    except InvalidRequest as error:
        raise Refused(422, error.reason) from None
    return found


def _parse_parameters(request: Request) -> dict[str, str]:
    """Return the query's parameters. Confluent's Python client spells some like `deleted_only`."""
    found = {
        re.sub("_([a-z])", lambda match: match[1].upper(), name): text
        for name, text in parameters_of(request).items()
    }
    if unknown := sorted(found.keys() - PARAMETERS - WITHOUT_EFFECT):
        raise Refused(422, f"unknown parameter `{unknown[0]}`")
    return found


def _is_id(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) <= len(str(ID_MAX)) and int(text) <= ID_MAX


def _parse_version(version: str) -> int:
    """Parse a version number. `latest` and -1 become 0. Raises Refused."""
    if version in ("latest", "-1"):
        return 0
    if _is_id(version) and int(version) > 0:
        return int(version)
    raise Refused(42202, f"{version!r} is neither a positive number nor `latest`")


def _error_response(request: Request, error: MillpondError | Refusal | Refused) -> Response:
    code = _code_of(error)
    headers = {}
    status = int(str(code)[:3])
    if status in (429, 503):
        headers["Retry-After"] = RETRY_AFTER_SECONDS
    text = error.reason if isinstance(error, InvalidSchema) else str(error)
    body = encode({"error_code": code, "message": f"{_WORDS[code]}: {text}" if code in _WORDS else text})
    response = Response(body, status, headers, MEDIA_TYPE)
    if status == 401:
        add_challenges(response, request)
    return response


def _code_of(error: MillpondError | Refusal | Refused) -> int:
    if isinstance(error, Refused):
        return error.code
    if isinstance(error, UnknownSchema):
        return _MISSING[error.missing]
    if isinstance(error, InvalidSchema):
        return 42201
    if isinstance(error, IncompatibleSchema):
        return 409
    if isinstance(error, SchemaProtected):
        return _PROTECTED[error.by]
    return status_of(error)

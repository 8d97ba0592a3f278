"""Makes a standby's schemas and their settings those of a moment, with the same ids."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from millpond._core.mirror.head import Head, blob_name, encode_json
from millpond.backup.schemas import Stored, read_schemas, register_stored
from millpond.client import Client
from millpond.wire.errors import InvalidSchema, SchemaProtected, UnknownSchema
from millpond.wire.schemas.framing import SCHEMAS_TOPIC


async def follow_schemas(client: Client, head: Head, requests: Mapping[str, Any]) -> list[str]:
    """Add, delete and remove versions, unless the standby has these schemas already. Returns refusals."""
    schemas = requests.get("schemas", [])
    settings = requests.get("schema_settings", {})
    digest = blob_name(encode_json([schemas, settings]))
    if digest == head.schemas:
        return []
    present: Mapping[str, Any] = {}
    if SCHEMAS_TOPIC in client.connection.view.topics:
        present = await read_schemas(client)
    wanted = _by_version(schemas)
    there = _by_version(present.get("schemas", []))
    obsolete = [old for key, old in there.items() if not _can_become(old, wanted.get(key))]
    new = [version for key, version in wanted.items() if key not in there or there[key] in obsolete]
    deleted = [
        version
        for key, version in wanted.items()
        if version["deleted"] and (version in new or not there[key]["deleted"])
    ]

    admin = client.admin
    touched = {version["subject"] for version in (*obsolete, *new, *deleted)}
    for subject in sorted(touched):  # in this mode, a subject takes given ids
        await admin.set_schema_settings(subject, mode="IMPORT", force=True)
    refusals = await _change_versions(client, obsolete, new, deleted)
    old_settings = present.get("schema_settings", {})
    for subject in sorted(touched | settings.keys() | old_settings.keys()):
        own = settings.get(subject, {})
        if subject in touched or own != old_settings.get(subject, {}):
            compatibility = own.get("compatibility") or ""
            await admin.set_schema_settings(
                subject, compatibility=compatibility, mode=own.get("mode") or "", force=True
            )
    if not refusals:
        head.schemas = digest
    return refusals


async def _change_versions(
    client: Client, obsolete: list[Stored], new: list[Stored], deleted: list[Stored]
) -> list[str]:
    """All three lists are in the order of their ids, so a schema comes after those that it refers to."""
    admin = client.admin
    refusals = []
    for version in reversed(obsolete):
        for is_permanent in (False, True):
            with suppress(
                SchemaProtected, UnknownSchema
            ):  # a version that stays is reported with its successor
                await admin.delete_schema(version["subject"], version["version"], permanent=is_permanent)
    for version in new:
        try:
            await register_stored(admin, version)
        except (InvalidSchema, SchemaProtected, UnknownSchema) as error:
            refusals.append(f"a schema was refused: {error}")
    for version in reversed(deleted):
        with suppress(SchemaProtected, UnknownSchema):
            await admin.delete_schema(version["subject"], version["version"])
    return refusals


def _by_version(schemas: list[Stored]) -> dict[tuple[str, int], Stored]:
    return {(version["subject"], version["version"]): version for version in schemas}


def _can_become(old: Stored, new: Stored | None) -> bool:
    """Whether a standby's version is the source's, or only has to be marked as deleted."""
    if new is None or (old["deleted"] and not new["deleted"]):
        return False
    return all(old[field] == new[field] for field in ("id", "kind", "schema"))

"""Backs up and restores schemas. Each version keeps its id, because messages refer to it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from millpond._core.backup.renaming import SIDES
from millpond._transport.backup.calls import subjects_with_settings
from millpond.admin import Admin
from millpond.admin.schemas import Schema, SchemaReference, SchemaVersion
from millpond.backup._concurrency import SMALL_AT_ONCE, run_bounded
from millpond.client import Client
from millpond.wire.errors import InvalidSchema, SchemaProtected, UnknownSchema

COMPATIBILITY_DEFAULT: Final = "BACKWARD"

Stored = Mapping[str, Any]
"""A version of a subject, as `SchemaVersion.as_dict` has it."""


async def read_schemas(client: Client) -> dict[str, Any]:
    """Return all versions, by id, and the settings by subject; the subject "" has the defaults."""
    admin = client.admin
    found = []
    settings = {}

    async def read_version(each: SchemaVersion) -> None:
        with suppress(UnknownSchema):  # deleted for good meanwhile
            found.append((await admin.get_schema(each.subject, each.version, deleted=True)).as_dict())

    async def read_settings(subject: str) -> None:
        settings[subject] = (await admin.schema_settings(subject)).as_dict()

    await _for_each(read_version, await admin.list_schemas(deleted=True))
    subjects = sorted(
        {"", *(each["subject"] for each in found), *await subjects_with_settings(client.connection)}
    )
    await _for_each(read_settings, subjects)
    return {
        "schemas": sorted(found, key=lambda each: (each["id"], each["subject"], each["version"])),
        "schema_settings": {subject: settings[subject] for subject in subjects},
    }


async def _for_each(read: Callable[[Any], Any], items: Iterable[Any]) -> None:
    """Read side by side. The first error is raised by itself, so that an outage can be recognized."""
    try:
        await run_bounded(read, items, SMALL_AT_ONCE)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def stranger(admin: Admin, stored: Mapping[str, Any], topics: Collection[str]) -> str | None:
    """Describe the first backed-up schema whose id belongs to a different schema in this cluster, or return
    None. With such a conflict, restored messages would be misread.
    """
    there = {each.id for each in await admin.list_schemas(deleted=True)}
    for each in _select_schemas(stored, topics):
        if each["id"] in there:
            found, _ = await admin.get_schema_by_id(each["id"])
            if (found.kind, found.text) != (each["kind"], each["schema"]):
                return (
                    f"schema id {each['id']} of {each['subject']} belongs to a different schema here. "
                    "Restore into an empty cluster, such as that of `millpond up`. To copy a topic from "
                    "there, register its schema here, create it with `--config schema=required`, and pipe "
                    "`millpond consume TOPIC -o json` into `millpond produce TOPIC --input json`"
                )
    return None


async def restore_schemas(admin: Admin, stored: Mapping[str, Any], topics: Collection[str]) -> list[str]:
    """Register the schemas with their original ids, and restore their settings: all, or those of some topics.

    Returns the reason for each schema that was refused. Subjects that already exist keep their settings, and
    so does a cluster that has its own.
    """
    schemas = _select_schemas(stored, topics)
    settings = stored.get("schema_settings", {})
    if not settings:
        return []
    there = {each.subject for each in await admin.list_schemas(deleted=True)}
    old = settings[""]
    common = (await admin.schema_settings()).as_dict()
    # The settings that each subject gets at the end. Until then, those with versions are in IMPORT mode,
    # which accepts given ids.
    after = {}
    if not topics and not any(common.values()) and there <= {each["subject"] for each in schemas}:
        after[""] = common = old
    # A subject that has inherited its compatibility keeps it in a cluster with another default.
    was, now = (its.get("compatibility") or COMPATIBILITY_DEFAULT for its in (old, common))
    inherited = None if was == now else was
    with_versions = {each["subject"] for each in schemas}
    for subject in sorted(
        with_versions | (settings.keys() & _subjects_of_topics(topics) if topics else settings.keys() - {""})
    ):
        after[subject] = before = (await admin.schema_settings(subject)).as_dict()
        is_new = subject not in there and not any(before.values())
        # A subject that is in IMPORT mode was left so by an earlier run that was killed.
        if is_new or before["mode"] == "IMPORT":
            own = settings.get(subject, {})
            after[subject] = {**own, "compatibility": own.get("compatibility") or inherited}
        if subject in with_versions:
            await admin.set_schema_settings(subject, mode="IMPORT", force=True)
    refusals = []
    registered = []
    try:
        for each in schemas:
            try:
                await register_stored(admin, each)
            except (InvalidSchema, SchemaProtected, UnknownSchema) as error:
                # Its version number may belong to another schema in this cluster, which has to stay.
                refusals.append(str(error))
            else:
                registered.append(each)
        # In reverse order, because a schema cannot be deleted while another refers to it.
        for each in reversed(registered):
            if each["deleted"]:
                # An earlier run may have deleted it.
                with suppress(SchemaProtected, UnknownSchema):
                    await admin.delete_schema(each["subject"], each["version"])
    finally:
        for subject, its in after.items():
            await admin.set_schema_settings(
                subject, compatibility=its.get("compatibility") or "", mode=its.get("mode") or ""
            )
    return refusals


def _select_schemas(stored: Mapping[str, Any], topics: Collection[str]) -> Sequence[Stored]:
    schemas: Sequence[Stored] = stored.get("schemas", ())
    return _schemas_used_by(topics, schemas) if topics else schemas


def _subjects_of_topics(topics: Iterable[str]) -> set[str]:
    return {f"{topic}-{side}" for topic in topics for side in SIDES}


def _schemas_used_by(topics: Iterable[str], schemas: Sequence[Stored]) -> list[Stored]:
    """The schemas that messages of these topics can have, with all schemas that they refer to."""
    wanted = _subjects_of_topics(topics)
    for each in reversed(schemas):  # a referenced schema is older, and has a lower id
        if each["subject"] in wanted:
            wanted |= {reference["subject"] for reference in each["references"]}
    return [each for each in schemas if each["subject"] in wanted]


async def register_stored(admin: Admin, stored: Stored) -> None:
    """Register a version with its original id and number. Its subject has to be in IMPORT mode."""
    references = tuple(SchemaReference(**reference) for reference in stored["references"])
    schema = Schema(text=stored["schema"], kind=stored["kind"], references=references)
    await admin.register_schema(stored["subject"], schema, id=stored["id"], version=stored["version"])

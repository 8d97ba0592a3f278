"""`millpond schema`: register, list, show, check and delete schemas, and say how they may change."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from millpond.admin.schemas import Schema, SchemaReference, SchemaSettings, SchemaVersion
from millpond.cli.app import CommandGroup
from millpond.cli.inputs import read_text
from millpond.cli.output import print_table, say
from millpond.cli.session import CommonOptions, common, with_client
from millpond.wire.errors import UnknownSchema
from millpond.wire.schemas.framing import KINDS, LEVELS, MODES, Kind

if TYPE_CHECKING:
    from collections.abc import Callable

    from millpond.client import Client

KIND_BY_SUFFIX: Final[dict[str, Kind]] = {".avsc": "AVRO", ".proto": "PROTOBUF"}
FILE_BYTES_MAX: Final = 8 << 20
"""A larger file cannot contain a schema that brokers accept, even if it is in UTF-16."""


class SchemaGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


@click.group("schema", cls=SchemaGroup)
def command() -> None:
    """Register message schemas and check their compatibility.

    A SUBJECT holds the versions of a schema. For the topic `orders`, the subjects are `orders-value` for
    values and `orders-key` for keys.

    Examples:
      millpond schema register orders-value order.avsc
      millpond schema list
    """


def _schema_arguments(file: Callable[..., None]) -> Callable[..., None]:
    """Add the arguments of commands that read a schema."""
    for option in (
        click.option(
            "--reference",
            "references",
            metavar="NAME=SUBJECT:VERSION",
            multiple=True,
            help="A schema that this one imports, with its import name. Can be repeated.",
        ),
        click.option(
            "--kind",
            type=click.Choice([kind.lower() for kind in KINDS], case_sensitive=False),
            help="Defaults to avro for .avsc files, protobuf for .proto files, and json otherwise.",
        ),
        click.argument("file", type=click.File("rb")),
        click.argument("subject"),
    ):
        file = option(file)
    return file


def _read_schema(file: BinaryIO, kind: str | None, references: tuple[str, ...]) -> Schema:
    name = str(getattr(file, "name", "the input"))
    text = read_text(file, FILE_BYTES_MAX)
    found = next((each for each in KINDS if kind is not None and each == kind.upper()), None)
    found = found or KIND_BY_SUFFIX.get(Path(name).suffix.lower())
    if found is None and _is_avro(text):
        raise click.UsageError(f"{name} looks like an Avro schema; add --kind avro")
    return Schema(text=text, kind=found or "JSON", references=tuple(map(_parse_reference, references)))


def _is_avro(text: str) -> bool:
    """Whether a schema has a type that only Avro knows. Avro's files may end with .json too."""
    try:
        parsed = json.loads(text)
    except (ValueError, RecursionError):
        return False
    return isinstance(parsed, dict) and parsed.get("type") in ("record", "enum", "fixed")


def _parse_reference(text: str) -> SchemaReference:
    name, _, rest = text.rpartition("=")
    subject, _, version = rest.rpartition(":")
    if not (name and subject and version.isdecimal()):
        raise click.UsageError(f"--reference {text!r} is not NAME=SUBJECT:VERSION")
    return SchemaReference(name=name, subject=subject, version=int(version))


@command.command("register")
@_schema_arguments
@common
def register(
    common: CommonOptions, subject: str, file: BinaryIO, *, kind: str | None, references: tuple[str, ...]
) -> None:
    """Add the schema in FILE, or `-` for standard input, as the next version of SUBJECT.

    If the subject already contains the schema, nothing changes.

    Examples:
      millpond schema register orders-value order.avsc
      millpond schema register orders-value order.proto --reference money.proto=money:1
    """
    schema = _read_schema(file, kind, references)

    async def work(client: Client) -> SchemaVersion:
        return await client.admin.register_schema(subject, schema)

    found = with_client(common, work)
    if common.as_objects:
        common.print_object(found.as_dict())
    else:
        print(f"{found.subject} version {found.version}, id {found.id}")


@command.command("check")
@_schema_arguments
@common
def check(
    common: CommonOptions, subject: str, file: BinaryIO, *, kind: str | None, references: tuple[str, ...]
) -> None:
    """Check whether the schema in FILE is valid as the next version of SUBJECT. Exits with 1 if not.

    Examples:
      millpond schema check orders-value order.avsc
    """
    schema = _read_schema(file, kind, references)

    async def work(client: Client) -> tuple[str, ...]:
        reasons = await client.admin.check_schema(subject, schema)
        try:
            await client.admin.get_schema(subject)
        except UnknownSchema:  # no error, because a first version is checked, too
            say(f"millpond: {subject} has no versions yet, so nothing was compared; is that its name?")
        return reasons

    reasons = with_client(common, work)
    if common.as_objects:
        common.print_object({"subject": subject, "compatible": not reasons, "reasons": list(reasons)})
    elif not reasons:
        print(f"compatible with {subject}")
    if reasons:
        raise click.ClickException("\n".join((f"not compatible with {subject}:", *reasons)))


@command.command("list")
@click.argument("subject", required=False)
@click.option("--deleted", is_flag=True, help="Include deleted versions.")
@common
def list_schemas(common: CommonOptions, subject: str | None, *, deleted: bool) -> None:
    """List schema versions for SUBJECT or all subjects. Alias: `ls`.

    Examples:
      millpond schema list
      millpond schema ls orders-value --deleted
    """

    async def work(client: Client) -> list[SchemaVersion]:
        return await client.admin.list_schemas(subject, deleted=deleted)

    versions = with_client(common, work)
    if common.as_objects:
        for version in versions:
            common.print_object(version.as_dict())
        return
    rows = [(each.subject, each.version, each.id, "deleted" * each.deleted) for each in versions]
    print_table("SUBJECT VERSION ID STATE".split(), rows)


@command.command("show")
@click.argument("subject")
@click.argument("version", type=click.IntRange(min=1), required=False)
@common
def show(common: CommonOptions, subject: str, version: int | None) -> None:
    """Print a schema VERSION of SUBJECT (the latest by default).

    Examples:
      millpond schema show orders-value
      millpond schema show orders-value 1 -o json
    """

    async def work(client: Client) -> SchemaVersion:
        return await client.admin.get_schema(subject, version or 0, deleted=version is not None)

    found = with_client(common, work)
    if common.as_objects:
        common.print_object(found.as_dict())
        return
    assert found.schema is not None, "this is not a list"
    text = found.schema.text
    if found.schema.kind != "PROTOBUF":
        text = json.dumps(json.loads(text), indent=2, ensure_ascii=False)
    print(text.rstrip("\n"))


@command.command("delete")
@click.argument("subject")
@click.option("--version", type=click.IntRange(min=1), help="Delete only this version.")
@click.option("--permanent", is_flag=True, help="Permanently remove previously deleted versions.")
@common
def delete(common: CommonOptions, subject: str, *, version: int | None, permanent: bool) -> None:
    """Delete the versions of SUBJECT.

    Messages written with these versions remain readable until you delete the versions again with --permanent.

    Examples:
      millpond schema delete orders-value --version 2
      millpond schema delete orders-value
    """

    async def work(client: Client) -> tuple[int, ...]:
        return await client.admin.delete_schema(subject, version, permanent=permanent)

    versions = with_client(common, work)
    if common.as_objects:
        common.print_object({"subject": subject, "versions": list(versions), "permanent": permanent})
    else:
        print(f"deleted {subject}, versions {', '.join(map(str, versions))}")


@command.command("config")
@click.argument("subject", required=False)
@click.option(
    "--compatibility",
    type=click.Choice(LEVELS, case_sensitive=False),
    help="Compatibility level required of new versions.",
)
@click.option(
    "--mode",
    type=click.Choice(MODES, case_sensitive=False),
    help="Whether schemas can be registered or imported, or are read-only.",
)
@click.option("--unset", is_flag=True, help="Reset SUBJECT to the global settings.")
@common
def config(
    common: CommonOptions, subject: str | None, *, compatibility: str | None, mode: str | None, unset: bool
) -> None:
    """Show or change the settings of SUBJECT, or the defaults for all subjects.

    With BACKWARD, consumers using a new version can read data written with the previous one. FORWARD is the
    reverse, and FULL requires both. The _TRANSITIVE variants check against all earlier versions.

    Examples:
      millpond schema config orders-value --compatibility full
      millpond schema config --mode readonly
    """
    if unset and (compatibility or mode):
        raise click.UsageError("--unset removes settings; --compatibility and --mode set them")
    change: dict[str, Any] = {"compatibility": compatibility, "mode": mode}
    if unset:
        change = dict.fromkeys(change, "")
    is_change = any(value is not None for value in change.values())

    async def work(client: Client) -> SchemaSettings:
        if is_change:
            return await client.admin.set_schema_settings(subject, **change)
        return await client.admin.schema_settings(subject)

    settings = with_client(common, work)
    if common.as_objects:
        common.print_object({"subject": subject, **settings.as_dict()})
        return
    others = "as for all subjects" if subject else "the default"
    print(f"compatibility: {settings.compatibility or others}")
    print(f"mode: {settings.mode or others}")

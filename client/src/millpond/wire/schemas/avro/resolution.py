"""Avro's schema resolution: finds the type or field of a reader's schema that reads each part of a writer's
schema, and explains where there is none.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from reprlib import repr as brief
from typing import Final

from millpond.wire.schemas.avro.schema import NO_DEFAULT, Field, Type, located

PROMOTIONS: Final = {
    "int": ("long", "float", "double"),
    "long": ("float", "double"),
    "float": ("double",),
    "string": ("bytes",),
    "bytes": ("string",),
}


def matching_type(reader: Type, writer: Type) -> Type | None:
    """Return the reader's type, or the branch of it, that reads a writer's type other than a union."""
    kind = writer.kind
    promoted = PROMOTIONS.get(writer.kind, ())
    if reader.kind == "union":
        found = reader.branches.get((kind, writer.name)) or reader.branches.get(
            (kind, f".{writer.short_name}")
        )
        if found is None and promoted:
            return next((each for each in reader.members if each.kind in promoted), None)
        return found
    if reader.kind != kind:
        return reader if reader.kind in promoted else None
    return reader if reader.short_name == writer.short_name or writer.name in reader.aliases else None


def matching_fields(reader: Type, writer: Type) -> dict[str, Field]:
    """Return the reader's field for each name of a writer's field that it reads. Names go before aliases."""
    found = {name: each for name, each in reader.fields.items() if name in writer.fields}
    for each in reader.fields.values():
        if each.name not in writer.fields:
            unread = (alias for alias in each.aliases if alias in writer.fields and alias not in found)
            if (name := next(unread, None)) is not None:
                found[name] = each
    return found


def unmatched_fields(reader: Type, matching: dict[str, Field]) -> list[Field]:
    """Return the reader's fields that the writer lacks."""
    names = {each.name for each in matching.values()}
    return [each for each in reader.fields.values() if each.name not in names]


def mismatch(reader: Type, writer: Type) -> str:
    """Return the reason for a writer's type that has no matching type."""
    hint = f"; add {writer.name!r} to its aliases" if reader.kind == writer.kind else ""
    return f"the writer's {writer} is not compatible with the reader's {reader}{hint}"


def incompatibilities(reader: Type, writer: Type) -> Iterator[str]:
    """Yield why a reader fails at, or misreads, values of a writer. Each pair of types is visited once."""
    waiting = deque([(reader, writer, "")])
    seen = set[tuple[Type, Type]]()
    while waiting:
        wanted, written, place = waiting.popleft()
        if written.kind == "union":
            waiting.extend((wanted, each, place) for each in written.members)
        elif (found := matching_type(wanted, written)) is None:
            yield located(place, mismatch(wanted, written))
        elif (found, written) not in seen:
            seen.add((found, written))
            if reason := _difference(found, written):
                yield located(place, reason)
            if found.members:
                waiting.append((found.members[0], written.members[0], f"{place}[]"))
            matching = matching_fields(found, written)
            for name, each in matching.items():
                waiting.append((each.type, written.fields[name].type, f"{found.name}.{each.name}"))
            for each in unmatched_fields(found, matching):
                if each.default is NO_DEFAULT:
                    yield f"{found.name}.{each.name}: the writer lacks this field, and it has no default"


def _difference(reader: Type, writer: Type) -> str:
    """Return why two matching types are incompatible in themselves; empty if they are not."""
    if reader.size != writer.size:
        return f"the writer's {writer} has {writer.size} bytes, and the reader's {reader.size}"
    lacking = [symbol for symbol in writer.symbols if symbol not in reader.symbols]
    if lacking and reader.default_symbol is None:
        return f"the reader's {reader} lacks the symbols {brief(lacking)}, and has no default"
    ours = reader.logical
    theirs = writer.logical
    if ours is None or theirs is None:
        return ""
    if (ours.name, ours.scale) != (theirs.name, theirs.scale) or ours.precision < theirs.precision:
        return f"the writer's {theirs} would be misread as {ours}"
    return ""

"""Scripts read what `as_dict` returns, so its fields, their order and their types are pinned."""

from __future__ import annotations

import dataclasses
import itertools
import typing
import uuid
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from pkgutil import resolve_name
from types import NoneType, UnionType

import pytest

from millpond.wire.records.record import NO_HEADERS, Record

PINNED = [line.split(" ", 2) for line in Path(__file__).with_name("as_dict.txt").read_text().splitlines()]
"""A class, "full" or "sparse", and the result for that sample."""


def sample(kind, numbers, *, is_full):
    """A value of a type, in which numbers and texts all differ. A sparse one has defaults and None."""
    origin, parts = typing.get_origin(kind), typing.get_args(kind)

    def of(part):
        return sample(part, numbers, is_full=is_full)

    if origin in (UnionType, typing.Union):
        return None if NoneType in parts and not is_full else of(parts[0])
    if origin is typing.Literal:
        return parts[0]
    if origin is tuple:
        return (of(parts[0]),)
    if origin is Mapping:
        return {of(parts[0]): of(parts[1])}
    if dataclasses.is_dataclass(kind):
        hints = typing.get_type_hints(kind)
        given = [each for each in dataclasses.fields(kind) if is_full or each.default is dataclasses.MISSING]
        return kind(**{each.name: of(hints[each.name]) for each in given})
    if origin is Record:
        return Record("t", 0, 0, next(numbers), None, None, NO_HEADERS)
    if issubclass(kind, tuple):
        return kind(*map(of, typing.get_type_hints(kind).values()))
    n = next(numbers)
    when = datetime(2030, 1, 1, 0, 0, n, 123456, UTC)
    return {
        int: n,
        float: n + 0.5,
        str: f"s{n}",
        bytes: b"b",
        bool: True,
        datetime: when,
        uuid.UUID: uuid.UUID(int=n),
    }[kind]


@pytest.mark.parametrize(
    ("name", "form", "expected"), PINNED, ids=[f"{name}-{form}" for name, form, _ in PINNED]
)
def test_as_dict_keeps_its_fields_and_their_order(name, form, expected):
    made = sample(resolve_name(f"millpond.{name}"), itertools.count(1), is_full=form == "full")
    assert repr(made.as_dict()) == expected

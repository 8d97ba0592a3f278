"""Random annotations, with values that fit them and values that do not."""

from __future__ import annotations

import dataclasses
import enum
import math
import random
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import pydantic
from pydantic import Field


class Size(enum.StrEnum):
    SMALL = "small"


class Word(str):
    __slots__ = ()


class Cat(pydantic.BaseModel):
    name: str


class Dog(pydantic.BaseModel):
    name: str


class Tabby(Cat):
    stripes: int


class Chain(pydantic.BaseModel):
    link: Chain | None = None


def reject(*_: object) -> None:
    raise ValueError("rejected")


def chain(length: int) -> Chain | None:
    return Chain(link=chain(length - 1)) if length else None


CAT = Cat(name="a")
ODD_CATS = [
    Tabby(name="a", stripes=1),
    Cat.model_construct(),
    CAT.model_copy(update={"age": 1}),
    Cat.model_validate({"name": "a", "age": 1}, extra="allow"),
]
LEAVES: list[tuple[Any, list[Any]]] = [
    (int, [0, -(2**63), 10**5000]),
    (float, [0.5, -0.0, 1e-7, 1e16, -1e16, 1e308, math.nan, -math.inf]),
    (str, ["", "Köln", '"\\\n\x00\x7f\u2028', "\ud800"]),
    (bool, [True]),
    (UUID, [UUID(int=1)]),
    (Decimal, [Decimal(it) for it in ("19.90", "-0", "1E+3", "1E-30", "1" * 40, "NaN", "sNaN", "-Inf")]),
    (Annotated[Decimal, Field(gt=0, le=2)], [Decimal(it) for it in ("0.00", "1E-40", "2.0", "2.01")]),
    (Annotated[Decimal, Field(le=0.1)], [Decimal("0.1"), Decimal(0.1)]),  # noqa: RUF032 - the float's digits
    (Annotated[Decimal, Field(decimal_places=1)], [Decimal("0.1"), Decimal("0.12")]),
    (date, [date.min, datetime.max.replace(tzinfo=UTC)]),
    (datetime, [datetime.min.replace(tzinfo=UTC), datetime.fromisoformat("2026-01-01")]),
    (datetime, [datetime(2026, 1, 1, microsecond=120_000, tzinfo=UTC)]),
    (pydantic.AwareDatetime, [datetime.fromisoformat("2026-01-01")]),
    (Size, [Size.SMALL, "large"]),
    (Literal["a", "b"], ["a", "c"]),
    (Literal[Size.SMALL], [Size.SMALL]),
    (Literal[Word("a")], [Word("a")]),
    (Annotated[int, Field(gt=0, le=2), msgspec.Meta(gt=0, le=2)], [0, 1, 2, 3]),
    (Annotated[float, Field(ge=0, lt=2), msgspec.Meta(ge=0, lt=2)], [-1.0, 0.0, 2.0]),
    (Annotated[str, Field(min_length=2), msgspec.Meta(max_length=1)], ["ö", "öö"]),
    (Annotated[str, Field(pattern="a"), msgspec.Meta(pattern="a")], ["a", "b"]),
    (Annotated[int, pydantic.AfterValidator(reject)], [1]),
    (Annotated[int, pydantic.PlainSerializer(lambda _: "x")], [1]),
    (pydantic.SecretStr, [pydantic.SecretStr("a")]),
    (set[int], [{1}]),
    (Cat, [CAT, *ODD_CATS]),
    (Cat | Dog, [CAT, Dog(name="a")]),
    (Chain, [chain(1), chain(220)]),
]
MISFITS = [None, True, 1, 1.5, "a", b"a", [None], {1: 1}, CAT]
FIELD_OPTIONS = [{"alias": "A"}, {"alias": "b"}, {"serialization_alias": "A"}, {"exclude": True}, *[{}] * 6]
CONFIGS = [{"strict": True}, {"extra": "forbid"}, {"extra": "allow"}, {"str_max_length": 1}, {}, {}]


def draw(rng: random.Random, depth: int, leaf: tuple[Any, list[Any]]) -> tuple[Any, list[Any]]:
    """Return a random annotation around a leaf, with values that fit it and values that do not."""
    kind, values = draw(rng, depth - 1, leaf) if depth else leaf
    values = [*values, rng.choice(MISFITS)]
    shape = rng.choice(["list", "dict", "optional", "dataclass", "struct", "model", "model"])
    if shape == "list":
        return list[kind], [[values[0], each] for each in values]
    if shape == "dict":
        return dict[str, kind], [{"k": each} for each in values]
    if shape == "optional":
        return kind | None, [*values, None]
    if shape == "model":
        field = Field(**rng.choice(FIELD_OPTIONS))
        model = pydantic.create_model("M", __config__=rng.choice(CONFIGS), a=(kind, field), b=(int, 0))
        first = model.model_construct(**rng.choice([{}, {"a": None}]))  # decides the order of `__dict__`
        return model, [first.model_copy(update={"a": each}) for each in values]
    define = dataclasses.make_dataclass if shape == "dataclass" else msgspec.defstruct
    model = define("C", [("a", kind)])
    instances = [model(each) for each in values]
    if shape == "dataclass" and rng.random() < 0.2:
        model.__post_init__ = reject
    return model, instances

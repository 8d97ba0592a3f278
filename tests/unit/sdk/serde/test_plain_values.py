"""`Json.encode` skips the round trip only for values that would pass it."""

from __future__ import annotations

import copy
import dataclasses
import random
from datetime import UTC, datetime
from typing import Any

import attrs
import pydantic
import pytest
from pydantic import Field

from millpond import Json, SerdeContext
from millpond.errors import InvalidRecord
from tests.support.builders.values import CAT, LEAVES, ODD_CATS, Cat, Size, draw, reject


def outcome(encode: Any, value: object) -> bytes | str:
    try:
        result = encode(value, SerdeContext("t", "key"))
    except (InvalidRecord, AttributeError) as error:
        return str(error)
    return result


def test_encoding_has_the_same_outcome_as_the_full_round_trip():
    outcomes = []
    for seed in range(20 * len(LEAVES)):
        rng = random.Random(seed)
        try:
            annotation, values = draw(rng, rng.randrange(3), LEAVES[seed % len(LEAVES)])
            converter = Json(annotation)
        except (TypeError, pydantic.PydanticUserError):  # such as a struct inside a Pydantic model
            continue
        reading_back = Json(annotation)
        reading_back._as_plain = lambda *_: None
        for value in values:
            outcomes.append(outcome(converter.encode, value))
            assert outcomes[-1] == outcome(reading_back.encode, value), f"seed {seed}"
    assert 300 < sum(isinstance(each, bytes) for each in outcomes) < len(outcomes) - 300


class Shelter(pydantic.BaseModel, extra="forbid", frozen=True):
    cats: list[Cat] = Field(alias="Cats", min_length=1)
    oldest: Cat | None = None
    fees: dict[str, float] = Field(default_factory=lambda: {"day": 1.5})
    size: Size = Size.SMALL
    opened: datetime = datetime(2026, 1, 1, tzinfo=UTC)


@dataclasses.dataclass(slots=True)
class Town:
    id: int | None
    shelters: list[Shelter]


@pytest.mark.parametrize("value", [Shelter(Cats=[CAT]), Town(1, [Shelter(Cats=[CAT], oldest=CAT)])])
def test_an_ordinary_value_is_not_read_back(value):
    converter = Json(type(value))
    converter._load = reject
    assert Json(type(value)).decode(converter.encode(value)) == value


@dataclasses.dataclass
class Dated:
    year: int


class Visit(pydantic.BaseModel, Dated):
    """msgspec would take it for a dataclass with one field."""

    cats: list[list[Cat | None]]
    by_room: dict[str, Shelter]
    fee: float


def test_a_model_is_written_as_pydantic_writes_it_and_stays_unchanged():
    value = Visit(year=1, cats=[[CAT, None], []], by_room={"a": Shelter(Cats=[CAT], oldest=CAT)}, fee=1e15)
    before = copy.deepcopy(value)
    converter = Json(Visit)
    converter._dump = reject
    assert converter.encode(value) == value.model_dump_json(by_alias=True).encode()
    assert value == before


@pytest.mark.parametrize("cat", ODD_CATS[:2])
def test_an_optional_model_that_does_not_fit_is_not_taken_for_none(cat):
    with pytest.raises(InvalidRecord):
        Json(list[Cat | None]).encode([cat])


def test_the_validators_of_an_attrs_class_are_applied():
    kind = attrs.make_class("Count", {"n": attrs.field(validator=attrs.validators.gt(0))})
    kind.__annotations__ = {"n": int}
    value = kind(1)
    value.n = 0
    with pytest.raises(InvalidRecord):
        Json(kind).encode(value)

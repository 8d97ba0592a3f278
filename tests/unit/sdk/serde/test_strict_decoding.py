"""`decode_strictly` leaves unknown fields to Pydantic only where its own search gives the same outcome."""

from __future__ import annotations

import json
import random
from decimal import Decimal
from typing import Annotated, Any

import pydantic
import pytest

from millpond._serde.typed_json import TaskJson, decode_strictly
from millpond.errors import InvalidRecord
from tests.support.builders.values import CAT, LEAVES, Cat, Dog, draw, reject


class Lenient(pydantic.BaseModel, extra="ignore"):
    name: str


class Renamed(pydantic.BaseModel, populate_by_name=True):
    name: str = pydantic.Field(alias="Name")


class AliasOnly(pydantic.BaseModel):
    name: str = pydantic.Field("", alias="Name")


MORE_LEAVES: list[tuple[Any, list[Any]]] = [
    (Lenient, [Lenient(name="a")]),
    (Renamed, [Renamed(name="a")]),
    (AliasOnly, [AliasOnly(Name="a")]),
    (Any, [{"a": [{"b": 1}]}]),
    (dict[int, Cat], [{1: CAT}]),
    (Cat | dict[str, str], [CAT]),
    (list[Cat], [[CAT, CAT]]),
]
ADDED = [{"age": 1}, *[{"name": "b"}] * 2, {"a": 1}, {"01": {"name": "b"}}, {"@type": "M"}, {"@type": "Dog"}]


def edited(rng: random.Random, parsed: Any) -> Any:
    """Return parsed JSON in which some objects have gained or lost a field."""
    if isinstance(parsed, list):
        return [edited(rng, item) for item in parsed]
    if not isinstance(parsed, dict):
        return parsed
    kept = {key: edited(rng, part) for key, part in parsed.items() if rng.random() < 0.9}
    return kept | rng.choice(ADDED) if rng.random() < 0.3 else kept


def outcome(converter: TaskJson[Any], data: bytes) -> object:
    try:
        value = decode_strictly(converter, data)
    except ValueError as error:
        return str(error)
    return repr(value), repr(value.model_extra), value.model_dump(exclude_unset=True, warnings=False)


def test_decoding_has_the_same_outcome_as_the_search_for_dropped_fields():
    leaves, quick_outcomes = [*LEAVES, *MORE_LEAVES * 4], []
    for seed in range(6 * len(leaves)):
        rng = random.Random(seed)
        leaf = leaves[seed % len(leaves)]
        try:
            annotation, values = draw(rng, rng.randrange(2), leaf) if rng.random() < 0.6 else leaf
            model = pydantic.create_model("M", value=(annotation, ...))
            quick, full = TaskJson(model), TaskJson(model)
        except (TypeError, pydantic.PydanticUserError):  # such as a struct inside a Pydantic model
            continue
        full._read_known_fields = None
        for value in values:
            try:
                parsed = json.loads(full.encode(model.model_construct(value=value)))
            except (InvalidRecord, AttributeError):
                continue
            for data in {json.dumps(edited(rng, parsed)).encode() for _ in range(6)}:
                found = outcome(quick, data)
                assert found == outcome(full, data), f"seed {seed}"
                quick_outcomes += [found] if quick._read_known_fields else []
    assert 100 < sum(isinstance(each, str) for each in quick_outcomes) < len(quick_outcomes) - 100


class Bill(pydantic.BaseModel):
    email: str
    total: Decimal
    cats: list[Cat]
    details: dict[str, Any] = {}


BILL = b'{"email": "a@b.c", "total": 0.12345678901234567890, "cats": [{"name": "a"}]}'


def test_an_ordinary_model_is_not_written_again():
    converter = TaskJson(Bill)
    converter._dropped_field = reject
    bill = decode_strictly(converter, BILL)
    assert bill == Bill(email="a@b.c", total=Decimal("0.12345678901234567890"), cats=[CAT])


def test_unknown_fields_are_found_if_pydantic_lacks_the_option():
    converter = TaskJson(Bill)
    converter._load = lambda data: Bill.model_validate_json(data)  # noqa: PLW0108 - it takes no option
    assert decode_strictly(converter, BILL).cats == [CAT]
    with pytest.raises(ValueError, match=r"\$\.cats\[0\]\.age"):
        decode_strictly(converter, BILL.replace(b'"a"', b'"a", "age": 1'))


def test_a_validator_runs_once_even_if_a_field_is_unknown():
    seen: list[Dog] = []
    model = pydantic.create_model("M", dog=(Annotated[Dog, pydantic.AfterValidator(seen.append)], ...))
    with pytest.raises(ValueError, match=r"\$\.age"):
        decode_strictly(TaskJson(model), b'{"dog": {"name": "a"}, "age": 1}')
    assert seen == [Dog(name="a")]

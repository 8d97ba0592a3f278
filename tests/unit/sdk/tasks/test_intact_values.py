"""The quick ways to a job's JSON and shape give what the full comparison gives."""

from __future__ import annotations

import random
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pydantic
import pytest

from millpond._serde.typed_json import TaskJson
from millpond.errors import InvalidRecord
from millpond.tasks._values import storing
from millpond.tasks._values.classes import Unstorable
from tests.support.builders.values import CAT, LEAVES, Cat, Size, draw


class Line(pydantic.BaseModel):
    price: Annotated[Decimal, pydantic.AfterValidator(abs)]
    note: str | None = None


ZONED = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
MORE_LEAVES: list[tuple[Any, list[Any]]] = [
    (Line, [Line(price=1), Line(price=1, note=None), Line.model_construct(price=Decimal(-1))]),
    (datetime, [ZONED - timedelta(days=1), ZONED, ZONED.replace(fold=1)]),
    (Any, [{"a": [1, 1.0, True]}, (1,), Decimal(1), ZONED, Size.SMALL, Line(price=1), {"cat": CAT}]),
    (Cat, [Cat.model_construct({"age"}, name="a"), Cat.model_construct(set(), name="a")]),
    (dict[int, str], [{1: "a"}]),
    (tuple[Line, float], [(Line(price=1), 1.0), (Line(price=1), 1)]),
]


def outcomes(value: object, converter: TaskJson[Any]) -> list[object]:
    found: list[object] = []
    for store in (
        lambda: storing.sent_value(value, converter)[:2],
        lambda: storing.stored_value(value, converter),
        lambda: storing.stored_value(value),
    ):
        try:
            found.append(store())
        except (InvalidRecord, Unstorable, AttributeError, RecursionError) as error:
            found.append(type(error))
    return found


@pytest.mark.usefixtures("deep_recursion")
def test_a_value_gets_the_same_json_and_shape_as_from_the_full_comparison(monkeypatch):
    leaves, with_shapes = [*LEAVES, *MORE_LEAVES * 3], 0
    for seed in range(8 * len(leaves)):
        rng = random.Random(seed)
        try:
            annotation, values = draw(rng, rng.randrange(3), leaves[seed % len(leaves)])
            quick, full = TaskJson(annotation), TaskJson(annotation)
        except (TypeError, pydantic.PydanticUserError):  # such as a struct inside a Pydantic model
            continue
        found = [outcomes(value, quick) for value in values]
        full._as_plain = lambda *_: None
        with monkeypatch.context() as patch:
            patch.setattr(storing, "shape_of_intact", Mock(side_effect=storing.NotIntact))
            assert found == [outcomes(value, full) for value in values], f"seed {seed}"
        with_shapes += sum(isinstance(sent, tuple) and sent[1] is not None for sent, *_ in found)
    assert with_shapes > 100

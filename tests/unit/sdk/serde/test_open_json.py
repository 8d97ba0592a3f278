"""`Json.encode` does not read a plain dict or list back, and has the same outcome as if it did."""

from __future__ import annotations

import collections
import dataclasses
import enum
import math
import random
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Annotated, Any
from uuid import UUID

import msgspec
import pydantic
import pytest

from millpond import Json, SerdeContext
from millpond._serde.typed_json import TaskJson
from millpond.errors import InvalidRecord
from tests.support.builders.values import CAT, Size, Word, reject

np = pytest.importorskip("numpy")


@dataclasses.dataclass
class Box:
    content: Any


class Crate(msgspec.Struct):
    content: Any


class Reading(pydantic.BaseModel, ser_json_inf_nan="constants"):
    level: float


class Level(enum.Enum):
    LOW = 1
    BEYOND = math.inf


class Weight(float):
    __slots__ = ()


class Moment(datetime):
    __slots__ = ()


Row = collections.namedtuple("Row", "content")  # noqa: PYI024 - it has no type

ORDINARY = [None, True, 0, -7, 0.5, "", "Köln", "null", "[", '"\\\n\x00\u2028']
NUMBERS = [math.nan, -math.nan, math.inf, -math.inf, -0.0, 1.7e308, 2**64, -(2**63) - 1, 0xCB7FF0]
LONG_INTEGERS = [10**4299, -(10**4299), 10**4300]
TEXTS = ["\ud800", "a" * 5000, b"\xcb\x7f\xf0", bytearray(b"a"), UUID(int=1), *map(Decimal, ("1.0", "sNaN"))]
TIMES = [datetime(2026, 1, 1, tzinfo=UTC), date.min, time(1), timedelta(1), Moment(2026, 1, 1)]
SUBCLASSES = [Word("a"), Weight(1), Weight("nan"), Size.SMALL, *Level, np.float64("nan"), np.array([1, 2])]
RAW = [msgspec.Raw(it) for it in (b"1", b"{", b"", b"1e999", b"NaN", b'"\xff"')]
OTHERS = [
    CAT,
    Reading(level=math.inf),
    object(),
    Fraction(1, 2),
    1j,
    range(2),
    msgspec.UNSET,
    {1},
    {math.nan},
]
ODD = [*NUMBERS, *LONG_INTEGERS, *TEXTS, *TIMES, *SUBCLASSES, *RAW, *OTHERS]
KEYS = [1, "1", 1.5, math.nan, None, True, (1,), b"a", "\ud800", Word("a"), Level.LOW, date.min, 10**4300]
ANNOTATIONS = [Any, dict, list, dict[str, Any], dict[Any, Any], list[Any]]
NOT_OPEN = [dict[int, Any], dict[str, object], list[dict], Annotated[dict, msgspec.Meta(max_length=1)]]


def draw_container(rng: random.Random, depth: int, odd: object) -> Any:
    """Return a container that has `odd` at this depth, among ordinary values."""
    inner = draw_container(rng, depth - 1, odd) if depth else odd
    items = [*rng.sample(ORDINARY, rng.randrange(3)), inner]
    rng.shuffle(items)
    by_key = {rng.choice(KEYS) if rng.random() < 0.1 else str(at): item for at, item in enumerate(items)}
    rare = [tuple(items), collections.OrderedDict(by_key), Box(items), Crate(by_key), Row(inner)]
    return rng.choice(rare if rng.random() < 0.2 else [items, by_key])


def reading_back(converter: Json[Any]) -> Json[Any]:
    converter._encode_open = None
    return converter


def outcome(converter: Json[Any], value: object, field: Any = "value") -> bytes | str:
    try:
        return converter.encode(value, SerdeContext("t", field))
    except InvalidRecord as error:
        return str(error)


@pytest.mark.parametrize("kind", [Json, TaskJson])
def test_encoding_has_the_same_outcome_as_the_full_round_trip(kind):
    converters = [(kind(it), reading_back(kind(it))) for it in (*ANNOTATIONS, *NOT_OPEN)]
    counts: collections.Counter[str] = collections.Counter()
    for seed in range(20 * len(ODD)):
        rng = random.Random(seed)
        value = draw_container(rng, rng.randrange(3), ODD[seed % len(ODD)])
        field = rng.choice(["key", "value"])
        for quick, full in [converters[0], *rng.sample(converters, 2)]:
            found = outcome(quick, value, field)
            assert found == outcome(full, value, field), f"seed {seed}"
            is_quick = quick._encode_open and quick._encode_open(value)
            counts["rejected" if isinstance(found, str) else "quick" if is_quick else "read back"] += 1
    assert min(counts["rejected"], counts["quick"], counts["read back"]) > 100


@pytest.mark.usefixtures("deep_recursion")
def test_deep_and_circular_values_have_the_same_outcome():
    quick, full = Json(list), reading_back(Json(list))
    value: list[Any] = []
    for depth in range(1100):
        value = [value]
        if depth % 100 == 0 or depth > 850:  # around the default recursion limit
            assert type(outcome(quick, value)) is type(outcome(full, value)), depth
    circular: list[Any] = []
    circular += [circular, circular]
    with pytest.raises(InvalidRecord):
        quick.encode(circular)


@pytest.mark.parametrize("annotation", [Any, dict, dict[str, Any]])
@pytest.mark.parametrize("field", ["key", "value"])
def test_an_ordinary_dict_is_not_read_back(annotation, field):
    converter = Json(annotation)
    converter._load = reject
    value = {"note": None, "price": 0.5, "paid": {"on": date(2026, 1, 1)}}
    assert outcome(converter, value, field) == b'{"note":null,"price":0.5,"paid":{"on":"2026-01-01"}}'

"""Arguments, results, step results, signals and messages keep their types by one rule."""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from msgspec import Raw, json
from typing_extensions import TypedDict

from millpond.errors import InvalidArguments
from millpond.tasks import App, current
from millpond.tasks._values.classes import name_of_class
from millpond.tasks.signature import Signature

VALUES = [
    (640, (480,)),
    {"a"},
    frozenset({UUID(int=1)}),
    {1: "a", date(2027, 1, 2): Decimal("0.10")},
    [datetime(2027, 7, 1, tzinfo=ZoneInfo("Europe/Paris")), b"\xff"],
    (Counter("aab"), OrderedDict(b=1, a=2)),
    Fraction(1, 3),
    Path("a/b"),
    pydantic.HttpUrl("https://example.org/a"),
    math.inf,
]


@dataclass
class Box:
    label: str
    content: Any


class Crate(pydantic.BaseModel):
    contents: dict[str, Any]


class Receipt(pydantic.BaseModel):
    note: str = None


@dataclass
class Slip:
    note: str = None


class Text(TypedDict):
    text: str


class Message(TypedDict):
    role: Literal["user"]
    content: str | Iterable[Text]


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


def on_each_way(app, kind, value):
    """Return a value as an argument, two step results, a signal, a message and a result."""
    seen = []

    def annotated():
        return value

    def body(given):
        job = current()
        steps = [job.step("annotated", annotated), job.step("bare", lambda: value)]
        sent = [job.wait("signal", kind), job.receive_message("message", kind, channel="post")]
        job.sleep("nap", 1)
        seen[:] = [given, *steps, *sent]
        return given

    annotated.__annotations__ = {"return": kind}
    body.__annotations__ = {"given": kind, "return": kind}
    job = app.task(retries=0)(body).enqueue(value)
    job.signal("signal", value)
    job.send_message("post", value)
    result = job.result(timeout=7200)
    return [*seen, result]


@pytest.mark.parametrize("value", VALUES, ids=repr)
@pytest.mark.parametrize(
    ("kind", "wrap"),
    [(Any, lambda it: it), (dict[str, Any], lambda it: {"it": it}), (list[Box], lambda it: [Box("a", it)])],
)
def test_a_value_keeps_its_type_where_the_annotation_is_open(app, kind, wrap, value):
    assert list(map(repr, on_each_way(app, kind, wrap(value)))) == [repr(wrap(value))] * 6


def test_an_array_of_one_number_stays_an_array(app):
    np = pytest.importorskip("numpy")
    assert [type(each) for each in on_each_way(app, Any, np.array([0.5]))] == [np.ndarray] * 6


class Wallet(pydantic.BaseModel):
    cards: set[str]
    note: Any = None

    @pydantic.field_serializer("cards")
    def mask(self, cards):
        return {"*" + card[-4:] for card in cards}


def test_what_a_serializer_hides_is_not_sent(app):
    seen = on_each_way(app, Wallet, Wallet(cards={"4111111111111111"}))
    assert [each.cards for each in seen] == [{"*1111"}] * 6


def test_a_subclass_of_dict_keeps_its_type_although_it_equals_its_json(app):
    seen = on_each_way(app, dict[str, Any], {"letters": Counter("aab")})
    assert [type(each["letters"]) for each in seen] == [Counter] * 6


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Crate, Crate(contents={"id": UUID(int=1), "size": (1, 2)})),
        (Receipt, Receipt()),
        (list[Slip], [Slip()]),
        (list[Message], [{"role": "user", "content": "Hi"}, {"role": "user", "content": [{"text": "Hi"}]}]),
    ],
)
def test_a_model_that_its_library_accepts_arrives(app, kind, value):
    assert on_each_way(app, kind, value) == [value] * 6


def signature_of(kind, *default):
    def task(given): ...

    task.__defaults__ = default
    task.__annotations__ = {"given": kind, "return": kind}
    return Signature("task", task)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Any, Slip("a")),
        (list[Box], [Box("a", Box("b", 1))]),
        (Box, Box(b"bytes", 1)),
        (dict[str, Any], {1: "a"}),
        (list[Message], [{"role": "user", "content": "Hi", "nmae": "Ann"}]),
    ],
)
def test_an_argument_that_its_annotation_does_not_allow_is_rejected(kind, value):
    with pytest.raises(InvalidArguments):
        signature_of(kind).encode([value], {})


def test_a_forged_shape_does_not_choose_a_class():
    chosen = {"type": name_of_class(Slip)}
    signature, arguments = signature_of(dict[str, Any]), b'{"given":{"note":"a"}}'
    for shape in chosen, {"copy": [{}, chosen], "is_repeated": True}:
        _, values = signature.decode(arguments, Raw(json.encode({"parts": {"given": shape}})))
        assert values == {"given": {"note": "a"}}
    with pytest.raises(InvalidArguments):
        signature.decode(arguments, Raw(json.encode({"parts": {"given": {"copy": [{}, chosen]}}})))


@pytest.mark.parametrize("part", [UUID(int=1), {1, 2}, {UUID(int=1), UUID(int=2)}, {8, 0, Decimal(3)}])
@pytest.mark.parametrize("kind", [Any, dict[str, Any], Box])
def test_a_value_with_a_typed_part_is_sent_once(kind, part):
    content = {"text": "only once", "part": part}
    signature, value = signature_of(kind), Box("a", content) if kind is Box else content
    arguments, result = signature.encode([value], {}), signature.encode_result(value)
    assert [b"".join(sent).count(b"only once") for sent in (arguments, result)] == [1, 1]
    assert signature.decode(*arguments) == ((), {"given": value})
    assert signature.decode_result(*result) == value


@pytest.mark.parametrize(
    "value",
    [
        b"bytes",
        {10, 9, 8},
        {8, 0, Decimal(3)},
        {1: {8, 0, Decimal(3)}},
        {frozenset((8, 0, Decimal(3))), frozenset((16, 1, Decimal(4)))},
        [{(8, Decimal(1)), (0, Decimal(2))}, ({8, Decimal(3)},)],
    ],
)
def test_bytes_and_sorted_sets_keep_their_types_without_an_annotation(value):
    signature = signature_of(Any)
    assert signature.decode(*signature.encode([value], {})) == ((), {"given": value})
    assert signature.decode_result(*signature.encode_result(value)) == value


@pytest.mark.parametrize("flag", ["is_repeated", "is_untyped"])
def test_a_stored_shape_that_repeats_its_value_is_read(flag):
    given = {"price": "1.5"}
    shape = {"parts": {"given": {"copy": [given, {"parts": {"price": {"type": "Decimal"}}}], flag: True}}}
    _, values = signature_of(Any).decode(json.encode({"given": given}), Raw(json.encode(shape)))
    assert values == {"given": {"price": Decimal("1.5")}}


def test_the_json_of_a_set_under_any_does_not_depend_on_its_order():
    signature, value = signature_of(Box), Box("a", [{8, 0, Decimal(3)}])
    arguments, shape = signature.encode([value], {})
    assert json.decode(arguments)["given"]["content"] == [["3", 0, 8]]
    assert signature.decode(arguments, shape) == ((), {"given": value})


def test_defaults_that_earlier_releases_rejected_stay_undeclared_so_that_unique_keys_do_not_change():
    defaults = [(Slip, Slip()), (Iterable[str], ()), (str, Path()), (list[Message], [])]
    declared = [signature_of(kind, default).parameters[0].default for kind, default in defaults]
    assert declared == [None, None, None, []]


def test_a_step_returns_the_jobs_that_it_has_enqueued(app, millpond_tasks):
    runs, seen = [], []

    @app.task
    def double(number: int) -> int:
        runs.append(number)
        return number * 2

    def start() -> dict[str, Any]:
        return {"jobs": [double.enqueue(2)], "batch": double.enqueue_many([(3,), (4,)])}

    @app.task(retries=0)
    def body() -> None:
        seen.append((current().step("one", double.enqueue, 1), current().step("more", start)))
        current().sleep("nap", 60)

    body.enqueue().result(timeout=7200)
    assert len(seen) == 2
    for job, more in seen:
        assert (job, job.is_new, more["batch"].id) == (seen[0][0], True, seen[0][1]["batch"].id)
        assert (job.result(), more["jobs"][0].result(), more["batch"].results()) == (2, 4, [6, 8])
        assert more["batch"].counts()["done"] == 2
    assert sorted(runs) == [1, 2, 3, 4]

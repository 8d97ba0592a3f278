"""Results and exceptions of steps come back as they were, or the job says why not (rule J11)."""

from __future__ import annotations

import enum
import math
from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from millpond import Entry, TopicPartition
from millpond.errors import InvalidRecord
from millpond.tasks import App, Backoff, JobFailed, Progress, current
from millpond.tasks._values.classes import class_named, name_of_class

if TYPE_CHECKING:
    from socket import socket


class Colour(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    HIGH = 3


class Point(NamedTuple):
    x: int
    extra: Any = None


@dataclass(frozen=True)
class Line:
    price: Decimal
    notes: dict[str, Any]


class Item(msgspec.Struct, frozen=True, rename="camel"):
    stock_count: Any


class Customer(pydantic.BaseModel):
    age: int
    notes: dict[str, Any] = {}

    @pydantic.field_validator("age")
    @classmethod
    def is_adult(cls, age):
        if age < 18:
            raise ValueError("too young")
        return age


class Response:
    def __init__(self):
        self.status_code = 402
        self.token = "secret"
        self.headers = {"Authorization": "secret"}


class HttpError(Exception):
    def __init__(self, response):
        super().__init__(response)
        self.response = response
        self.owed = Decimal("4.90")

    def __str__(self):
        return f"{self.response.status_code} with {len(self.response.headers)} headers"


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


def in_each_pass(app, function, look=lambda value: value):
    """Return what the body has seen of a step's result or exception, before and after a sleep."""
    seen, calls = [], []

    @app.task(retries=0)
    def body() -> None:
        try:
            outcome = current().step("it", function)
        except Exception as error:  # it is what the test looks at
            outcome = error
        calls.append(len(calls))
        seen.append(look(outcome))
        current().sleep("nap", 60)

    body.enqueue().result(timeout=7200)
    assert len(calls) == 2
    return seen


BERLIN = datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
VALUES = [
    Decimal("25"),
    {7: 15, 8: (1, 2)},
    {1: "a", "b": {date(2027, 1, 2): {Colour.RED}}},
    {Level.HIGH: 1.0, UUID(int=5): b"\xff"},
    [BERLIN, datetime(2027, 1, 1, tzinfo=UTC), time(3, 4), timedelta(days=1, microseconds=1)],
    (frozenset({(1, Decimal(2))}), bytearray(b"x"), math.inf, math.nan, 2**70, True),
    [
        Point(1, (2,)),
        Line(Decimal(1), {"at": date(2027, 1, 2)}),
        Item({3}),
        Customer(age=20, notes={"a": (1,)}),
    ],
    [Counter("aab"), OrderedDict(b=Decimal(1), a=2), Fraction(1, 3), Path("a/b"), Level.HIGH],
]


@pytest.mark.parametrize("value", VALUES, ids=lambda value: repr(value)[:30])
def test_a_result_without_an_annotation_keeps_its_types(app, value):
    assert in_each_pass(app, lambda: value, repr) == [repr(value)] * 2


@pytest.mark.parametrize(
    ("kind", "former"),
    [
        (Progress, "millpond._core.tasks.status"),
        (Backoff, "millpond._core.durations"),
        (TopicPartition, "millpond.wire.record"),
        (Entry, "millpond._core.keys.entries"),
    ],
)
def test_a_stored_class_of_the_sdk_is_found_wherever_a_release_keeps_it(kind, former):
    assert name_of_class(kind) in (f"millpond.tasks:{kind.__name__}", f"millpond:{kind.__name__}")
    assert class_named(name_of_class(kind)) is class_named(f"{former}:{kind.__name__}") is kind


def open_parts() -> dict[str, Any]:
    return {"price": Decimal(1), "line": Line(Decimal(2), {"sizes": (1, 2)})}


def zoned() -> datetime:
    return BERLIN


def misfit() -> int:
    return Decimal("1.5")


def for_type_checkers(_connection: socket | None = None) -> Line:
    return Line(Decimal(1), {"tags": {"a"}})


@pytest.mark.parametrize("function", [open_parts, zoned, misfit, for_type_checkers])
def test_what_an_annotation_leaves_open_or_gets_wrong_keeps_its_type(app, function):
    assert in_each_pass(app, function, repr) == [repr(function())] * 2


def test_an_annotation_still_converts_and_a_subclass_of_a_json_type_is_that_type(app):
    def numbers() -> list[float]:
        return (1, 2)

    assert in_each_pass(app, numbers, repr) == ["[1.0, 2.0]"] * 2
    assert in_each_pass(App("other"), lambda: type("Own", (dict,), {})(a=1), repr) == ["{'a': 1}"] * 2


def grouped() -> dict[str, list[int]]:
    return defaultdict(list, a=[1])


@pytest.mark.parametrize(
    "function", [grouped, lambda: [defaultdict(int)], lambda: defaultdict(None, {1: defaultdict(set, a={2})})]
)
def test_a_defaultdict_keeps_its_factory(app, function):
    assert in_each_pass(app, function, repr) == [repr(function())] * 2


def test_a_defaultdict_whose_factory_is_a_function_raises_only_for_a_missing_key(app):
    def use(counts):
        with pytest.raises(InvalidRecord, match="defaultdict"):
            counts["b"]
        return counts == {"a": 1}

    assert in_each_pass(app, lambda: defaultdict(lambda: 7, a=1), use) == [True, True]


def respond() -> Response:
    return Response()


@pytest.mark.parametrize("function", [respond, object, lambda: "x" * 900_000, lambda: {(1, 2): 3}])
def test_a_result_that_cannot_be_stored_stops_only_a_body_that_uses_it(app, function):
    assert in_each_pass(app, function, lambda value: value is None) == [False, False]


@pytest.mark.parametrize(
    "use",
    [
        bool,
        str,
        repr,
        lambda it: f"{[it]}",
        len,
        lambda it: it.status_code,
        lambda it: it == 1,
        lambda it: it,
    ],
)
def test_the_use_of_such_a_result_names_its_step_and_the_function_does_not_run_again(app, use):
    ran = []

    @app.task
    def body():
        response = current().step("send", lambda: ran.append(1) or Response())
        assert isinstance(response, Response)
        try:
            return use(response)
        except Exception:  # no such block may hide the stop
            return "went on"

    job = body.enqueue()
    for _ in range(2):
        with pytest.raises(JobFailed, match="the result of step 'send'"):
            job.result()
        job.retry()
    assert ran == [1]


def test_a_report_of_the_variables_is_no_use_of_such_a_result(app):
    serialize = pytest.importorskip("sentry_sdk.serializer").serialize
    kept = []

    @app.task
    def body():
        kept.append(current().step("send", Response))
        return serialize({"response": kept[-1]}, is_vars=True)["response"]

    assert body.enqueue().result() == repr(kept[-1])


def raising(make):
    def function():
        raise make()

    return function


def with_cause():
    error = KeyError(("a", 1))
    error.__cause__ = FileNotFoundError(2, "No such file", "a.txt")
    return error


def whole(error):
    members = [whole(it) for it in getattr(error, "exceptions", ())]
    slots = [getattr(error, name, None) for name in ("errno", "filename", "start", "value")]
    cause = error.__cause__ and whole(error.__cause__)
    return type(error), str(error), repr(error.args), repr(slots), members, cause


@pytest.mark.parametrize(
    "make",
    [
        with_cause,
        lambda: StopIteration(Decimal(1)),
        lambda: UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"),
        lambda: ConnectionError(TimeoutError("inner"), date(2027, 1, 1)),
        lambda: ExceptionGroup("all", [ValueError(1), ExceptionGroup("some", [KeyError("k")])]),
        lambda: ValueError("x" * 5000),
    ],
)
def test_a_caught_exception_is_the_same_in_later_passes(app, make, caplog):
    assert in_each_pass(app, raising(make), whole) == [whole(make())] * 2
    assert not caplog.text


@pytest.mark.parametrize("age", ["many", 3])
def test_pydantics_exception_is_made_again(app, age):
    def look(error):
        return type(error), str(error), [(it["type"], it["loc"], it["msg"]) for it in error.errors()]

    first, second = in_each_pass(app, lambda: Customer(age=age), look)
    assert first == second


def test_an_object_in_an_exception_keeps_its_numbers_and_no_secret(app, caplog):
    def look(error):
        return str(error), error.owed, error.response.status_code, isinstance(error, HttpError)

    seen = in_each_pass(app, raising(lambda: HttpError(Response())), look)
    assert seen == [("402 with 1 headers", Decimal("4.90"), 402, True)] * 2
    assert "get only the text and the numbers of its `args[0]` and `response`" in caplog.text
    port = app.session.port
    assert not any(b"secret" in (port.stored(key).value or b"") for key in port.owner.keys.names())


def test_a_later_pass_that_needs_more_of_it_stops_and_says_why(app):
    with pytest.raises(JobFailed, match="uses `response` of the exception of step 'it'"):
        in_each_pass(
            app, raising(lambda: HttpError(Response())), lambda it: getattr(it.response, "headers", 0)
        )


def test_the_description_of_a_job_with_large_results_leaves_them_out(app):
    @app.task
    def body() -> None:
        current().step("small", int, 7)
        for name in "ab":
            current().step(name, "x".__mul__, 600_000)

    job = body.enqueue()
    job.result()
    assert [(it.result, it.result_bytes) for it in job.info().steps] == [(7, None), *[(None, 600_002)] * 2]
    assert len(job.info(all_results=True).steps[2].result) == 600_000

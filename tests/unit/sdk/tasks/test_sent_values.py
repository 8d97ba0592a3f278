"""A value arrives as it was sent, or the program is told."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import StrEnum
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from millpond.errors import InvalidArguments, InvalidRecord
from millpond.tasks import App, InvalidMessage, JobFailed, current


class Patch(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None


class Quote(pydantic.BaseModel, frozen=True):
    cents: int = pydantic.Field(alias="price")

    @pydantic.field_validator("cents", mode="before")
    @classmethod
    def from_euros(cls, euros):
        return round(float(euros) * 100)


class Trail(pydantic.RootModel[list[Quote]]):
    @pydantic.field_validator("root")
    @classmethod
    def with_fee(cls, quotes):
        return [*quotes, Quote(price=1)]


@dataclass
class Gross:
    cents: int

    def __post_init__(self):
        self.cents *= 2


@dataclass
class Parcel:
    patches: list[Patch]
    quotes: dict[int, Quote]
    trail: Trail
    gross: Gross
    due: datetime


PARCEL = Parcel(
    [Patch(name="Ann"), Patch(email=None)],
    {1: Quote(price="5.00")},
    Trail([Quote(price=2)]),
    Gross(3),
    datetime(2027, 3, 1, tzinfo=ZoneInfo("Europe/Berlin")),
)


def look(parcel):
    return repr(parcel), [patch.model_dump(exclude_unset=True) for patch in parcel.patches]


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


def test_a_value_is_the_same_on_each_way_into_and_out_of_a_job(app):
    seen = []

    def fetch() -> Parcel:
        return PARCEL

    @app.bulk_task
    def echo(parcels: list[Parcel]) -> list[Parcel]:
        return parcels

    @app.task(retries=0)
    def body(parcel: Parcel, is_last: bool = False) -> Parcel:
        job = current()
        if is_last:
            return parcel
        values = [
            job.step("annotated", fetch),
            job.step("bare", lambda: PARCEL),
            job.call("child", echo.later(parcel)),
            job.wait("signal", Parcel),
            job.receive_message("message", Parcel, channel="post"),
        ]
        job.sleep("nap", 1)
        seen.extend([parcel, *values])
        return job.continue_as(body.later(values[-1], is_last=True))

    job = body.enqueue(PARCEL)
    job.signal("signal", PARCEL)
    job.send_message("post", PARCEL)
    seen.append(job.result())
    assert list(map(look, seen)) == [look(PARCEL)] * 7


def test_the_json_has_all_fields_and_without_its_shape_is_validated(app):
    @app.task
    def update(patch: Patch, quote: Quote) -> None: ...

    call = update.prepare(Patch(name="Ann"), Quote(price=5)).call
    assert bytes(call.arguments) == b'{"patch":{"name":"Ann","email":null},"quote":{"price":500}}'
    _, values = update.signature.decode(call.arguments)
    assert (values["patch"].model_fields_set, values["quote"].cents) == ({"name", "email"}, 50_000)


def test_a_debounced_call_replaces_the_shape_with_the_arguments(app):
    @app.task
    def update(patch: Patch) -> list[str]:
        return sorted(patch.model_fields_set)

    update.using(id="ann", debounce=1).enqueue(Patch(name="Ann"))
    assert update.using(id="ann", debounce=1).enqueue(Patch(email="a@b")).result() == ["email"]


class Login(pydantic.BaseModel):
    card: str
    password: str
    token: str = pydantic.Field("", exclude=True)

    @pydantic.field_serializer("card")
    def masked(self, _card):
        return "****"

    @pydantic.field_serializer("password")
    def hashed(self, password):
        return f"hash of {len(password)}"


def test_what_a_model_hides_does_not_travel_beside_its_json(app):
    @app.task
    def check(login: Login) -> None: ...

    with pytest.raises(InvalidArguments, match=r"\$\.password") as caught:
        check.prepare(Login(card="secret", password="secret", token="secret"))
    assert "secret" not in str(caught.value)

    @app.task
    def log_in() -> Login:
        return Login(card="secret", password="secret", token="secret")

    _, shape = log_in.signature.encode_result(log_in())
    assert b"secret" not in bytes(shape)


@dataclass
class Animal:
    name: str


@dataclass
class Dog(Animal):
    breed: str = "collie"


class AdminPatch(Patch):
    pass


def test_the_result_of_a_step_keeps_its_class_under_that_of_its_base(app):
    seen = []

    def fetch() -> tuple[list[Animal], Patch]:
        return [Animal("Tom"), Dog("Rex", "pug")], AdminPatch(name="Ann")

    @app.task
    def body() -> None:
        seen.append(current().step("fetch", fetch))
        current().sleep("nap", 1)

    body.enqueue().result()
    assert seen == [fetch()] * 2


def test_a_class_under_any_is_rejected_as_an_argument_or_message_and_kept_as_a_result(app):
    line = {"pet": Animal("Tom")}

    @app.task
    def body(given: dict[str, Any]) -> dict[str, Any]:
        with pytest.raises(InvalidMessage):
            current().receive_message("line", dict[str, Any], channel="post")
        return line

    with pytest.raises(InvalidArguments):
        body.enqueue(line)
    job = body.enqueue({})
    job.send_message("post", line)
    assert job.result() == line


def test_a_tuple_arrives_as_a_tuple(app):
    @app.task
    def body(first, second: dict[str, Any], *rest) -> str:
        return repr((first, second, rest))

    arguments = [(1, [2, (3,)]), (Decimal(1),)], {"size": (4, 5)}, (6,), [7]
    assert body.enqueue(*arguments).result() == body(*arguments)
    assert body.enqueue((1, 2), {}).result() == body((1, 2), {})


def test_a_result_that_cannot_be_restored_fails_only_its_reader(app):
    @dataclass
    class Local:
        name: str

    job = app.task(name="local")(lambda: {"it": Local("a")}).enqueue()
    with pytest.raises(InvalidRecord):
        job.result()
    assert (job.info().state, job.info().result) == ("done", {"it": {"name": "a"}})


def test_a_signal_that_its_reader_annotates_arrives(app):
    @app.task
    def body():
        return 1, str(current().wait("go", dict[int, Decimal])[1] * 2)

    job = body.enqueue()
    job.signal("go", {1: Decimal(2)})
    assert job.result() == (1, "4")


@pytest.mark.parametrize("wrong", [True, Dog("Rex")])
@pytest.mark.parametrize("is_seen", [False, True])
def test_a_signal_can_be_replaced_until_a_wait_accepts_it(app, millpond_tasks, wrong, is_seen):
    @app.task
    def body() -> str:
        pet = current().wait("pet", Animal)
        current().sleep("nap", 600)
        return pet.name

    job = body.enqueue()
    job.signal("pet", wrong)
    if is_seen:
        millpond_tasks.drain()
        assert job.info().waits_for == "release"
    assert job.signal("pet", Animal("Tom"))
    millpond_tasks.advance(60)
    millpond_tasks.drain()
    assert not job.signal("pet", Animal("Ann"))
    assert job.result() == "Tom"


def test_a_sender_is_told_of_a_lost_subclass_and_of_a_shape_without_room(app):
    @app.task
    def update(patches: list[Patch]) -> None: ...

    with pytest.raises(InvalidArguments, match="AdminPatch arrives as Patch"):
        update.prepare([AdminPatch()])
    with pytest.raises(InvalidArguments, match="too large"):
        update.prepare([Patch(name="x" * 899_940)])


def test_an_untyped_message_keeps_standard_types(app):
    value = {"at": datetime(2027, 1, 5, tzinfo=UTC), "pair": (1, {2: Decimal(3)})}
    job = app.task(lambda: current().receive_message("first", channel="c") == value).enqueue()
    job.send_message("c", value)
    assert job.result() is True


class Size(StrEnum):
    SMALL = "small"


class Box(pydantic.BaseModel, use_enum_values=True):
    size: Size = Size.SMALL
    extra: dict[str, Any] = {}


def test_a_model_that_asks_for_the_values_of_enums_is_accepted(app):
    @app.task(retries=0)
    def pack(box: Box) -> str:
        return box.size

    assert pack.enqueue(Box()).result() == "small"


@dataclass
class Approved:
    by: str


@dataclass
class Rejected:
    by: str


class Decision(pydantic.BaseModel):
    verdict: Approved | Rejected


def test_a_signal_and_a_message_keep_their_class_in_a_union(app):
    seen = []

    @app.task
    def body():
        job = current()
        seen[:] = [
            job.wait("verdict", Approved | Rejected),
            job.receive_message("second", Approved | Rejected, channel="post"),
        ]

    job = body.enqueue()
    job.signal("verdict", Rejected("Ann"))
    job.send_message("post", Rejected("Ann"))
    job.result()
    assert seen == [Rejected("Ann")] * 2


def test_an_argument_or_step_result_whose_union_would_lose_its_class_is_rejected(app):
    decision = Decision(verdict=Rejected("Ann"))

    @app.task
    def body(_: Decision | None = None) -> str:
        return repr(current().step("decide", lambda: decision).verdict)

    with pytest.raises(InvalidArguments):
        body.enqueue(decision)
    with pytest.raises(JobFailed):
        body.enqueue().result()


def test_a_wait_does_not_accept_a_signal_of_another_class(app):
    @app.task
    def body() -> str:
        return current().wait("verdict", Approved).by

    job = body.enqueue()
    job.signal("verdict", Rejected("Ann"))
    with pytest.raises(JobFailed, match=r"Rejected.*Approved"):
        job.result(timeout=7200)


def test_a_sender_is_told_that_an_argument_arrives_as_another_class(app):
    @app.task
    def approve(verdict: Approved) -> None: ...

    with pytest.raises(InvalidArguments, match=r"Rejected.*Approved"):
        approve.prepare(Rejected("Ann"))

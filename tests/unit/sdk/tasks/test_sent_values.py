"""A value arrives as it was sent, or the program is told; and so is a step that changes its arguments."""

from __future__ import annotations

import asyncio
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import StrEnum
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from millpond.errors import InvalidArguments, InvalidRecord
from millpond.tasks import App, InvalidMessage, JobFailed, current
from millpond.tasks._steps.changes import PARTS_MAX, Snapshot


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


@pytest.mark.parametrize("line", [{"price": Decimal(25)}, {"by_id": {1: 2}}, {"pet": Animal("Tom")}])
def test_a_value_under_any_is_rejected_as_an_argument_or_message_and_kept_as_a_result(app, line):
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
    assert job.result() == [1, "4"]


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


@dataclass
class Chat:
    turns: list[dict[str, str]] = field(default_factory=lambda: [{"role": "system"}])

    def ask(self):
        self.turns[0]["role"] = "user"


class Cart:
    def __init__(self):
        self.total = 0

    def add(self):
        self.total += 5


def capturing(history):
    return lambda: remember("why?", history)


def remember(question, history):
    history.append(question)


@pytest.mark.parametrize(
    ("make", "argument"),
    [
        (lambda: partial(remember, "why?", []), "history"),
        (lambda: partial(remember, "why?", history=["hello"]), "history"),
        (lambda: partial(Chat().ask), "self"),
        (lambda: partial(Cart().add), "self"),
        (lambda: partial({1}.add, 2), "self"),
        (lambda: partial([2, 1].sort), "self"),
        (lambda: partial(lambda pair: setattr(pair[1], "name", "Ann"), (1, Patch())), "pair"),
        (lambda: partial(capturing([])), "history"),
    ],
)
def test_a_step_that_changes_an_argument_fails_the_job(app, make, argument):
    @app.task
    async def body() -> None:
        for turn in range(2):
            call = make()
            await current().astep(f"turn {turn}", call.func, *call.args, **call.keywords)

    job = body.enqueue()
    for _ in range(2):  # a retry must not skip the step
        with pytest.raises(JobFailed, match=f"step 'turn 0'.* argument '{argument}'"):
            job.result()
        job.retry()


def test_a_step_may_change_a_copy_but_not_the_parts_that_it_shares(app):
    def extend(rows):
        rows[0].append(1)

    @app.task
    def body(is_deep: bool) -> None:
        rows = [[]]
        current().step("literal", extend, rows=[[]])
        current().step("list", remember, "why?", list(rows))
        current().step("inner", extend, deepcopy(rows) if is_deep else list(rows))

    body.enqueue(True).result()
    with pytest.raises(JobFailed, match="step 'inner'"):
        body.enqueue(False).result()


def test_a_function_within_the_body_must_not_change_what_it_captures(app):
    @app.task
    def body() -> None:
        names = []

        def add():
            names.append("Ann")

        current().step("add", add)

    with pytest.raises(JobFailed, match="argument 'names'"):
        body.enqueue().result()


def test_a_branch_may_change_what_a_parallel_step_only_reads(app):
    async def quote(order, seconds):
        await asyncio.sleep(seconds)
        return order["id"]

    @app.task
    async def body() -> dict[str, int]:
        async def fill(key, seconds):
            order[key] = await current().astep(key, quote, order, seconds)

        order = {"id": 1}
        await asyncio.gather(fill("tax", 0), fill("shipping", 0.02))
        return order

    assert body.enqueue().result() == {"id": 1, "tax": 1, "shipping": 1}


def test_an_untyped_message_keeps_standard_types(app):
    value = {"at": datetime(2027, 1, 5, tzinfo=UTC), "pair": (1, {2: Decimal(3)})}
    job = app.task(lambda: current().receive_message("first", channel="c") == value).enqueue()
    job.send_message("c", value)
    assert job.result() is True


@dataclass
class Gateway:
    calls: list[int] = field(default_factory=list)
    _token: str = ""

    def charge(self):
        self.calls.append(1)

    def log_in(self):
        self._token = "new"


GATEWAY = Gateway()


def test_a_step_may_change_a_global_object_or_a_private_field(app):
    @app.task(retries=0)
    def body() -> None:
        current().step("charge", GATEWAY.charge)
        current().step("log in", Gateway().log_in)

    body.enqueue().result()


def test_a_step_that_only_reads_or_writes_the_same_runs(app):
    ring: list[Any] = [float("nan"), {"name": "Ann Lee"}]
    ring.append(ring)

    @app.task
    def body() -> None:
        current().step("tidy", lambda it: it[1].update(name=" Ann Lee".strip()), ring)

    body.enqueue().result()


def test_the_check_reads_a_bounded_number_of_parts_and_still_sees_a_length():
    reads = []

    @dataclass
    class Row:
        id: int

        def __getattribute__(self, name):
            reads.append(name)
            return object.__getattribute__(self, name)

    rows, history = [Row(0) for _ in range(20 * PARTS_MAX)], []
    snapshot = Snapshot(partial(print, rows, history=history), (), print)
    assert snapshot.change() is None
    assert 0 < len(reads) <= 2 * PARTS_MAX
    history.append("why?")
    assert snapshot.change() == "print has changed its argument 'history'"


def test_a_field_that_is_loaded_in_a_step_is_no_change():
    row = Parcel(*range(5))
    del row.due
    snapshot = Snapshot(partial(print, row), (), print)
    row.due = 4
    assert snapshot.change() is None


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

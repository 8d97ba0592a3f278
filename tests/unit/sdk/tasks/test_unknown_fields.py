"""A worker does not run a job without a field that its caller has sent."""

from dataclasses import dataclass
from typing import Generic, Literal, NamedTuple, TypeVar
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest
from msgspec.structs import replace
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from millpond.errors import InvalidArguments, InvalidConfig
from millpond.tasks import App

pytestmark = pytest.mark.usefixtures("millpond_tasks")

T = TypeVar("T")
OLD, NEW = {"order": 7}, {"order": 7, "dry_run": True}


@dataclass(frozen=True)
class Data:
    order: int
    added_later: int = 0


class Struct(msgspec.Struct, frozen=True):
    order: int
    added_later: int = 0


class Model(pydantic.BaseModel, frozen=True):
    order: int
    added_later: int = 0


@pydantic.dataclasses.dataclass
class Validated:
    order: int
    added_later: int = 0


@attrs.define
class Attrs:
    order: int
    added_later: int = 0


class Dict(TypedDict):
    order: int


@dataclass
class Box(Generic[T]):
    inner: T


class ModelBox(pydantic.BaseModel, Generic[T], extra="ignore", alias_generator=to_camel):
    inner: T


class Pair(NamedTuple):
    first: Data


class Row(msgspec.Struct, array_like=True, tag=True):
    order: int


class Refund(msgspec.Struct, tag=True, rename="camel", omit_defaults=True):
    order: int
    is_urgent: bool = False


class Charge(Refund):
    dry_run: bool = msgspec.field(default=False, name="dry_run")


class OtherModel(Model):
    kind: Literal["other"]
    dry_run: bool


class Renamed(pydantic.BaseModel):
    number: int = pydantic.Field(validation_alias=pydantic.AliasChoices("number", "order"))


class Tolerant(Data):
    __unknown_fields__ = "ignore"


class Keeping(Model, extra="allow"):
    pass


@pytest.fixture
def run(millpond_tasks):
    """Runs a job that a caller of another release has made, and returns how it went."""

    def run(annotation, sent, changes=None, **options):
        def caller(what) -> None: ...
        def worker(what: annotation) -> None: ...

        prepared = App("shop").task(name="refund")(caller).prepare(sent)
        (app := App("shop")).task(name="refund", **options)(worker)
        job = app.send(replace(prepared, call=replace(prepared.call, **changes or {})))
        millpond_tasks.drain()
        return job.info()

    return run


def places(kind):
    yield kind, lambda it: it
    yield list[kind | None], lambda it: [None, OLD, it]
    yield dict[int, tuple[int, kind]], lambda it: {"1": [1, it]}
    yield dict[UUID, kind], lambda it: {"A" * 32: it}
    yield Box[kind], lambda it: {"inner": it}
    if kind not in (Struct, Attrs):
        yield ModelBox[list[kind] | int], lambda it: {"inner": [it]}
        yield pydantic.RootModel[dict[str, kind]], lambda it: {"a": it}
    if kind in (Data, Struct, Model):
        yield frozenset[kind], lambda it: [{"order": 1}, it, OLD]


@pytest.mark.parametrize(
    ("annotation", "around"),
    [
        *(place for kind in (Data, Struct, Model, Validated, Attrs, Dict) for place in places(kind)),
        (Pair, lambda it: [it]),
        (Refund | Charge, lambda it: {"type": "Refund", "isUrgent": False} | it),
        (ModelBox[OtherModel | Model], lambda it: {"inner": it}),
        (list[ModelBox[Data]], lambda it: [{"inner": it}, {"inner": OLD | {"addedLater": 1}}]),
        (Renamed, lambda it: it),
    ],
)
def test_a_job_with_an_unknown_field_waits_for_another_release(run, annotation, around):
    assert run(annotation, around(OLD)).state == "done"
    info = run(annotation, around(NEW))
    assert (info.state, info.attempts) == ("retrying", 0)
    assert "no such field" in info.errors[-1].message
    assert ".dry_run`" in info.errors[-1].message


def test_a_struct_that_is_an_array_has_no_further_items(run):
    assert run(Row, ["Row", 7]).state == "done"
    assert "$[2]" in run(Row, ["Row", 7, True]).errors[-1].message


@pytest.mark.parametrize("annotation", [Tolerant, Keeping, ModelBox[int], dict])
def test_a_model_can_opt_out(run, annotation):
    assert run(annotation, NEW | {"inner": 1}).state == "done"


def test_a_task_can_opt_out(run):
    assert run(Dict, NEW, unknown_fields="ignore").state == "done"
    with pytest.raises(InvalidConfig, match="unknown_fields"):
        run(Dict, NEW, unknown_fields=True)


def test_a_job_of_an_earlier_sdk_and_a_result_may_have_unknown_fields(run):
    assert run(Data, NEW, {"is_strict": False}).state == "done"

    @App("shop").task
    def find() -> Dict:
        return NEW

    assert find.enqueue().result() == OLD


@dataclass(frozen=True)
class Derived(Data):
    dry_run: bool = True


@pytest.mark.parametrize(
    ("annotation", "sent"), [(Dict, NEW), (Data, Derived(7)), (list[Data], [Derived(7)])]
)
@pytest.mark.parametrize("unknown_fields", ["refuse", "ignore"])
def test_a_field_that_the_callers_own_annotation_lacks_is_rejected(annotation, sent, unknown_fields):
    @App("shop").task(unknown_fields=unknown_fields)
    def refund(what: annotation) -> bool:
        return "dry_run" in repr(what)

    if annotation is Dict and unknown_fields == "ignore":  # the others also lose their class
        assert refund.enqueue(sent).result() is False
        return
    with pytest.raises(InvalidArguments):
        refund.enqueue(sent)


def test_a_caller_s_unknown_field_is_reported_once():
    @App("shop").task
    def refund(what: Dict) -> None: ...

    with pytest.raises(InvalidArguments) as raised:
        refund.prepare(NEW)
    assert raised.value.argument == "what"
    assert raised.value.task not in raised.value.reason

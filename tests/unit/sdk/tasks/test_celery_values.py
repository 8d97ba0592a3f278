"""The values that Celery accepts work as arguments, results and step results."""

import asyncio
from contextlib import closing
from datetime import date, datetime, timedelta
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest

pytest.importorskip("django")  # the environments for other Python versions lack it

from django.db.models import IntegerChoices, TextChoices
from django.utils.functional import lazystr
from django.utils.safestring import SafeString

from millpond.errors import InvalidArguments
from millpond.tasks import App, current
from millpond.tasks.signature import Signature

Color = TextChoices("Color", "RED")
Size = IntegerChoices("Size", "SMALL")
NOON = datetime(2027, 7, 1, 12, tzinfo=ZoneInfo("Europe/Paris"))
KEPT = [UUID(int=1), NOON, date(2027, 1, 2), timedelta(days=1), Decimal("0.10"), b"\xff"]
STRINGS = [SafeString("RED"), lazystr("RED"), Color.RED]


class Moment(datetime): ...


class Cat(pydantic.BaseModel):
    lives: int


class Dog(pydantic.BaseModel):
    name: str


@pydantic.dataclasses.dataclass
class Home:
    pets: list[Cat | Dog]


def untyped(value, *more, **named): ...


def typed(value: str): ...


def received(value, caller=untyped, worker=untyped):
    args, kwargs = Signature("t", worker).decode(*Signature("t", caller).encode([value], {}), is_strict=True)
    return args[0] if args else kwargs["value"]


def test_unannotated_arguments_keep_standard_types():
    signature = Signature("t", untyped)
    call = tuple(KEPT), {"nested": {"items": KEPT, "text": str(KEPT[0])}}
    assert repr(signature.decode(*signature.encode(*call))) == repr(call)


def test_subclasses_arrive_as_their_base_types():
    sent = {Color.RED: (*STRINGS, Size.SMALL, Moment(2027, 7, 1, 12, tzinfo=NOON.tzinfo))}
    assert repr(received(sent)) == repr({"RED": ("RED", "RED", "RED", 1, NOON)})
    assert [type(received(each, typed, typed)) for each in STRINGS] == [str] * 3


def test_an_annotation_that_a_deploy_adds_decides_the_type():
    assert received(KEPT[0], worker=typed) == str(KEPT[0])


def test_an_argument_without_room_for_its_types_is_rejected():
    with pytest.raises(InvalidArguments, match="too large"):
        Signature("t", untyped, bytes_max=100).encode([bytes(60)], {})


def test_they_pass_through_steps_signals_output_and_results(tmp_path):
    app = App("values", directory=tmp_path)
    home = Home([Dog(name="Rex")])

    def find_home() -> Home:
        return home

    @app.task(retries=0)
    def mail(given: Home, payload: dict):
        job = current()
        texts = job.step("render", lambda: {STRINGS[0]: STRINGS[:2]})
        assert given == job.step("home", find_home) == job.step("untyped", lambda: home) == home
        job.sleep("replay", 0.01)
        job.emit(STRINGS[0])
        return [payload, texts, job.wait("go", str), STRINGS[1]]

    async def run():
        async with app.running():
            job = await mail.aenqueue(home, {STRINGS[1]: STRINGS[:2]})
            await job.asignal("go", STRINGS[0])
            return await job.aresult(timeout=30)

    with closing(app):
        assert asyncio.run(run()) == [{"RED": ["RED", "RED"]}] * 2 + ["RED"] * 2


def test_defaults_are_declared_as_before_so_that_unique_keys_do_not_change():
    def sync(age=KEPT[3], color=Color.RED, title: str = STRINGS[1], count=1): ...

    assert [each.default for each in Signature("t", sync).parameters] == [None, None, None, 1]

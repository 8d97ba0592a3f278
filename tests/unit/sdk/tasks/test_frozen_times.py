"""Times keep their values and types while freezegun has replaced their classes."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from millpond import Json
from millpond.tasks import App, current

freeze_time = pytest.importorskip("freezegun").freeze_time  # other Python versions' environments lack it


@dataclass
class Visit:
    at: datetime
    day: date | None


class Booking(pydantic.BaseModel):
    at: datetime


EARLIER = Booking(at=datetime(2020, 1, 1, tzinfo=UTC))
VALUES = [
    ("datetime", lambda: datetime.now(ZoneInfo("Asia/Tokyo"))),
    ("date", lambda: date.today()),  # noqa: DTZ011, PLW0108 - the frozen class
    ("Visit", lambda: Visit(datetime.now(UTC), datetime.now(UTC).date())),
    ("Booking", lambda: Booking(at=datetime.now(UTC))),
    ("Booking", lambda: EARLIER),
    ("dict[date, list[datetime]]", lambda: {datetime.now(UTC).date(): [datetime.now(UTC)]}),
    ("Any", lambda: {"at": (datetime.now(ZoneInfo("Asia/Tokyo")), datetime.now(UTC).date())}),
]


@pytest.mark.usefixtures("millpond_tasks")
@pytest.mark.parametrize("is_declared_frozen", [True, False])
@pytest.mark.parametrize(("annotation", "make"), VALUES)
def test_a_frozen_time_passes_through_a_job(annotation, make, is_declared_frozen):
    def echo(value: Any) -> Any:
        assert current().step("read", make) == value
        assert current().wait("again") == make_signal()
        return value

    def make_signal():
        return datetime.now(UTC)

    echo.__annotations__ = {"value": annotation, "return": annotation}
    declare = App("shop").task(retries=0)
    task = None if is_declared_frozen else declare(echo)
    with freeze_time("2024-01-01", real_asyncio=True):
        job = (task or declare(echo)).enqueue(make())
        job.signal("again", make_signal())
        result = job.result()
        assert result == make()
        assert getattr(result, "tzinfo", None) == getattr(make(), "tzinfo", None)


def test_a_record_has_a_frozen_time():
    with freeze_time("2024-01-01"):
        assert Json(dict[str, datetime]).encode({"at": datetime.now(UTC)}) == b'{"at":"2024-01-01T00:00:00Z"}'


PROGRAM = """
import datetime, freezegun

def run():
    with TasksInMemory():
        sent = datetime.datetime.now(), datetime.date.today()
        assert echo.enqueue(sent).result() == sent

with freezegun.freeze_time("2024-01-01", real_asyncio=True):
    from millpond.tasks import App, current
    from millpond.testing.tasks import TasksInMemory

    echo = App("shop").task(name="echo", retries=0)(lambda value: current().step("echo", lambda: value))
    run()
run()
"""


def test_the_sdk_can_be_imported_while_time_is_frozen():
    subprocess.run([sys.executable, "-c", PROGRAM], timeout=60, check=True)

"""Wrong options and arguments are refused at once, by name, and enqueue nothing."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from datetime import datetime

import pytest

from millpond.errors import InvalidConfig, InvalidRequest
from millpond.tasks import App, InvalidArguments, current


@dataclass
class Photo:
    width: int


def resize(photo: Photo, name: str = "", data: bytes = b"", extra=None) -> None: ...


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"queue": "a.low"}, "queue"),
        ({"priority": "urgent"}, "priority"),
        ({"run_in": "thread"}, "run_in"),
        ({"time_limit": 0}, "time_limit"),
        ({"retries": [-1]}, "retries"),
        ({"retries": [float("inf")]}, "retries"),
        ({"fail_on": ("KeyError",)}, "fail_on"),
        ({"keep": -1}, "keep"),
        ({"unique": "{user}"}, "no parameter 'user'"),
        ({"unique": "name"}, "{name}"),
        ({"unique": "{name!r}"}, "unique"),
        ({"limit": (0, "{name}")}, "limit"),
        ({"rate": 0}, "rate"),
        ({"rate": (0, "all")}, "rate"),
        ({"rate": (5, "{unknown}")}, "rate"),
        ({"rate": (5, "shared"), "limit": 2}, "limit"),
        ({"cron": "* * * * *"}, "without arguments"),
        ({"overlap": "skip"}, "needs cron"),
        ({"fair": "everybody"}, "names no parameter"),
        ({"fair": "{nobody}"}, "no parameter 'nobody'"),
        ({"name": ""}, "name"),
        ({"retrys": 1}, "retrys"),
    ],
)
def test_a_wrong_option_is_refused_by_the_decorator(options, named):
    with pytest.raises((InvalidConfig, TypeError, ValueError), match=named):
        App("shop").task(**options)(resize)


@pytest.mark.parametrize(
    "options",
    [
        {"delay": -1},
        {"delay": 1, "debounce": 1},
        {"at": datetime(2030, 1, 1)},  # noqa: DTZ001 - the mistake
        {"ttl": 0},
        {"id": ""},
        {"id": 7},
        {"debounce": "key"},
        {"priority": "urgent"},
        {"queue": ""},
    ],
)
def test_a_wrong_option_of_a_job_is_refused_by_using(options):
    with pytest.raises((InvalidConfig, TypeError, ValueError), match=next(iter(options))):
        App("shop").task(resize).using(**options)


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ({"photo": None}, "'photo'"),
        ({"photo": Photo("wide")}, "'photo'.*width"),
        ({"name": b"bytes"}, "'name'"),
        ({"name": "\ud800"}, "'name'"),
        ({"data": "abcd"}, "'data'"),
        ({"extra": [Photo(1)]}, "'extra'.*annotate"),
        ({"extra": object()}, "'extra'"),
        ({"other": 1}, "'other'"),
        ({"name": "x" * 1_000_000}, "bytes"),
    ],
)
def test_arguments_that_do_not_fit_enqueue_nothing(millpond_tasks, arguments, named):
    task, arguments = App("shop").task(resize), {"photo": Photo(1)} | arguments
    with pytest.raises(InvalidArguments, match=named):
        task.enqueue(**arguments)
    with pytest.raises(InvalidArguments, match=named):
        task.enqueue_many([(Photo(1),), arguments])
    assert millpond_tasks.enqueued(task) == []


@pytest.mark.usefixtures("millpond_tasks")
def test_other_mistakes_say_what_is_wrong():
    app = App("shop")
    limited = app.task(limit=(1, "{photo.height}"), unique=True)(resize)

    @app.task
    def connect(to: socket.socket) -> None: ...

    with pytest.raises(InvalidArguments, match="'height'"):
        limited.enqueue(Photo(1))
    with pytest.raises(InvalidArguments, match="item 0 is Photo"):
        limited.enqueue_many([Photo(1)])
    with pytest.raises(InvalidConfig, match="cannot have id="):
        limited.using(id="photo").later(Photo(1))
    unique = app.task(name="unique", unique=True)(lambda: None)
    with pytest.raises(InvalidConfig, match="not unique"):
        unique.enqueue_many([], then=unique.later())
    with pytest.raises(TypeError, match="parameter 'to'"):
        connect.enqueue(None)
    with pytest.raises(InvalidConfig, match="already has a task"):
        app.task(name=limited.name)(lambda: None)
    with pytest.raises(InvalidRequest, match="called directly"):
        current()

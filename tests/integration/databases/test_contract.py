"""The same small programs on Django's own backend, which is the judge, and on ours."""

import json
from collections import OrderedDict, deque
from functools import wraps
from types import MappingProxyType

import pytest
from asgiref.sync import async_to_sync
from django.db import models, transaction
from django.template import Context, Engine

from millpond.tasks import InvalidArguments, Prepared
from tests.integration.databases import project  # noqa: F401 - it sets Django up
from tests.integration.databases.shop.tasks import app, divide, echo, return_object, task

pytestmark = pytest.mark.usefixtures("database", "millpond_tasks")

Colour = models.TextChoices("Colour", {"RED": "red", "MAIL": "mail"})
Size = models.IntegerChoices("Size", "SMALL LARGE")
VALUES = [
    Colour.RED,
    Size.LARGE,
    Engine().from_string("<b>{{ name }}</b>").render(Context({"name": "A & B"})),
    {1: 2, None: 3, 1.5: 4, False: 5, b"bytes": 6},
    {Colour.RED: [Size.SMALL], Size.LARGE: (b"a",)},
    MappingProxyType(OrderedDict(a=deque([range(2)]))),
    [2**70, -0.5, "\0 ☃", bytearray(b"a")],
]


def through(call):
    """Return a decorator whose wrapper is `call(function, …)`."""
    return lambda function: wraps(function)(lambda *args, **kwargs: call(function, *args, **kwargs))


@task
def value_at(index):
    return VALUES[index]


@task
@through(lambda function, *args, **kwargs: [args, kwargs, function(*args, **kwargs)])
def watched(user, tenant="none", colour=Colour.RED):
    return user, tenant, colour


@task
@through(lambda function, *args, **kwargs: function("injected", *args, **kwargs))
def given_first(client, user, text="hello"):
    return client, user, text


@task(takes_context=True)
@through(lambda function, *args, tenant="none", **kwargs: function(*args, client=tenant, **kwargs))
def given_by_name(context, user, *, client):
    return context.attempt, context.task_result.kwargs, user, client


@task
@through(lambda function, *args: async_to_sync(function)(*args))
async def made_synchronous(user):
    return user


@task
@transaction.atomic
def only_by_position(self, /, task=None, **others):
    return self, task, others


@task(unique="{user}")
@through(lambda function, *args, **kwargs: function("injected", *args, **kwargs))
def once(client, user):
    return client, user


PROGRAMS = [
    *((echo, [value], {"named": value, "other": value}) for value in VALUES),
    *((value_at, [index], {}) for index in range(len(VALUES))),
    (echo.using(queue_name=Colour.MAIL, priority=Size.LARGE), [1, 2, 3], {"others": 4, "*": 5}),
    (watched, [7], {}),
    (watched, [7], {"tenant": "acme"}),
    (watched, [7, "acme"], {}),
    (watched, [], {"colour": "blue", "user": 7}),
    (watched, [], {"misspelt": 7}),
    (given_first, [7], {}),
    (given_first, [7, "bye"], {}),
    (given_first, [], {"user": Size.LARGE}),
    (given_by_name, [7], {}),
    (given_by_name, [], {"user": 7, "tenant": "acme"}),
    (made_synchronous, [7], {}),
    (only_by_position, [1], {"task": 2, "args": 3, "func": 4}),
    (divide, [0], {}),
    (return_object, [], {}),
]


def seen(result):
    errors = [
        [each.exception_class_path, each.traceback.splitlines(keepends=True)[-1]] for each in result.errors
    ]
    return [result.status, result.args, result.kwargs, result.attempts, errors or result.return_value]


@pytest.mark.parametrize("backend", ["default", "outbox"])
@pytest.mark.parametrize(("called", "args", "kwargs"), PROGRAMS)
@pytest.mark.gate
def test_a_program_ends_as_on_djangos_own_backend(called, args, kwargs, backend, millpond_tasks):
    """The judge stores nothing, so what it has seen goes through JSON."""
    judged = called.using(backend="judge").enqueue(*args, **kwargs)
    result = called.using(backend=backend).enqueue(*args, **kwargs)
    millpond_tasks.drain()
    assert seen(called.get_result(result.id)) == json.loads(json.dumps(seen(judged)))


@pytest.mark.parametrize("backend", ["judge", "default"])
@pytest.mark.parametrize("value", [{1}, {(1, 2): 3}, [object()]])
def test_what_django_refuses_is_refused(backend, value):
    with pytest.raises(TypeError):
        echo.using(backend=backend).enqueue(value)


@pytest.mark.parametrize("value", [float("nan"), {1: "a", "1": "b"}, "\ud800"])
def test_what_json_would_lose_is_refused(value):
    with pytest.raises(InvalidArguments, match="first"):
        echo.enqueue(value)


def test_a_key_is_not_guessed_from_positions_that_a_decorator_moves():
    assert once.enqueue(user=1).id == once.enqueue(user=1).id != once.enqueue(user=2).id
    with pytest.raises(InvalidArguments, match="by keyword"):
        once.enqueue(1)


@pytest.mark.parametrize(
    ("arguments", "positional", "given"),
    [
        ({"user": 7, "tenant": "acme"}, 1, [[7], {"tenant": "acme"}]),
        ({"user": 7, "colour": "blue"}, 2, [[7], {"colour": "blue"}]),  # from before `tenant` was added
    ],
)
def test_a_stored_job_of_an_earlier_release_runs(arguments, positional, given):
    call = {"id": "old", "task": watched.module_path, "lane": "default", "arguments": arguments}
    call |= {"enqueued_ms": app.session.now_ms(), "keep_ms": 60_000}
    call["notes"] = {"backend": "default", "priority": 0, "positional": positional}
    stored = json.dumps({"app_name": "shop", "call": call}).encode()
    assert app.send(Prepared.from_bytes(stored)).result()[:2] == given


def test_earlier_workers_find_arguments_by_name_or_else_a_parameter_that_they_refuse():
    assert app.job(watched.enqueue(7, "acme").id).info().arguments == {"user": 7, "tenant": "acme"}
    assert app.job(given_first.enqueue(7).id).info().arguments == {"*": [7]}


def test_a_job_of_a_backend_that_has_left_the_settings_runs():
    call = {"id": "gone", "task": f"{watched.module_path}@gone", "lane": "default", "arguments": {"user": 7}}
    call |= {"enqueued_ms": app.session.now_ms(), "keep_ms": 60_000}
    call["notes"] = {"backend": "gone", "priority": 0, "positional": 1}
    stored = json.dumps({"app_name": "shop", "call": call}).encode()
    assert app.send(Prepared.from_bytes(stored)).result()[:2] == [[7], {}]

"""Finds the asyncio tasks that wait for a task, by private parts of asyncio and anyio."""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

from millpond.tasks._steps.branches import frames_of


class Waiter(NamedTuple):
    """A task above another: it waits for that child, or has started it in a task group."""

    task: asyncio.Task[Any]
    group: object | None
    """None if the task waits for its child. Otherwise the task group in whose block it still does
    other work.
    """


def waiters_of(task: asyncio.Task[Any], body_task: object) -> list[Waiter]:
    """Return the tasks that wait for this one, directly or through others, up to the body's. The nearest come
    first.
    """
    waiters = [Waiter(task, None)]
    for below in waiters:  # a breadth-first search: the list grows meanwhile
        if below.task is body_task:
            continue
        for above, group in _direct_waiters_of(below.task).items():
            if all(waiter.task is not above for waiter in waiters):
                waiters.append(Waiter(above, group))
    return waiters[1:]


def _direct_waiters_of(task: asyncio.Task[Any]) -> dict[asyncio.Task[Any], object | None]:
    """Return the tasks directly above a task, each with its `Waiter.group`. This follows the callbacks by
    which the end of a task wakes others.
    """
    waiters: dict[asyncio.Task[Any], object | None] = {}
    futures: list[asyncio.Future[Any]] = [task]
    for future in futures:  # the list grows meanwhile, by the futures that the end of these would end
        for callback, _context in getattr(future, "_callbacks", None) or ():
            owner = getattr(callback, "__self__", None)
            if isinstance(owner, asyncio.Task):
                waiters[owner] = None
            elif isinstance(owner, asyncio.TaskGroup) and (parent := getattr(owner, "_parent_task", None)):
                is_exiting = getattr(owner, "_exiting", False)
                waiters.setdefault(parent, None if is_exiting else owner)
            else:
                futures += [ended for ended in _ended_by(callback) if ended not in futures]
    group = _scope_of_anyio_group(task)
    if group is not None:
        is_exiting = any(frame.f_code.co_qualname == "TaskGroup.__aexit__" for frame in frames_of(group.host))
        waiters.setdefault(group.host, None if is_exiting else group.scope)
    return waiters


class _GroupScope(NamedTuple):
    """The cancel scope of a task group of anyio, and the task that has the group's block."""

    scope: object
    host: asyncio.Task[Any]


def _scope_of_anyio_group(task: asyncio.Task[Any]) -> _GroupScope | None:
    """If a task group of anyio has started this task, return that group's scope."""
    for scope in _anyio_scopes_of(task):
        host = getattr(scope, "_host_task", None)
        if isinstance(host, asyncio.Task) and host is not task:
            return _GroupScope(scope, host)
    return None


def _anyio_scopes_of(task: asyncio.Task[Any]) -> Iterator[Any]:
    """Yield the cancel scopes of anyio that a task is in, from the innermost."""
    states = getattr(sys.modules.get("anyio._backends._asyncio"), "_task_states", {})
    scope = getattr(states.get(task), "cancel_scope", None)
    while scope is not None:
        yield scope
        scope = getattr(scope, "_parent_scope", None)


def _ended_by(callback: Any) -> Iterator[asyncio.Future[Any]]:
    """Yield the futures that a callback of `gather`, `wait`, `wait_for`, `shield` or `as_completed` ends."""
    function = getattr(callback, "func", callback)
    if getattr(function, "__module__", None) != "asyncio.tasks":
        return
    # The callback has those futures as arguments of a partial, in its closure, or as getters of a queue.
    cells = getattr(function, "__closure__", None) or ()
    held = [*getattr(callback, "args", ()), *gc.get_referents(*cells)]
    held.append(getattr(getattr(function, "__self__", None), "_done", None))
    for value in held:
        if isinstance(value, asyncio.Queue):
            yield from getattr(value, "_getters", ())
        elif isinstance(value, asyncio.Future) and not isinstance(value, asyncio.Task):
            yield value

"""How many calls to the backend each kind of job takes, from its enqueue to its stored end."""

from __future__ import annotations

import inspect
from functools import partial

import pytest

from millpond.tasks import App, current


@pytest.mark.parametrize(
    ("kind", "most"), [("plain", 2), ("unique", 3), ("cancel", 1), ("signal", 7), ("child", 9)]
)
async def test_a_job_takes_few_calls(millpond_tasks, monkeypatch, kind, most):
    app, calls = App("shop"), []
    plain = app.task(name="plain")(lambda: None)
    tasks = {
        "unique": app.task(name="unique", unique=True)(lambda: None),
        "signal": app.task(name="signal")(lambda: current().wait("go")),
        "child": app.task(name="parent")(lambda: current().call("child", plain.later())),
    }
    await (await plain.aenqueue()).aresult()  # which declares the tasks
    port, job = app.session.port, await plain.aenqueue() if kind == "cancel" else None

    def counted(name, method):
        def call(*given):
            if name not in ("together", "work") and not port.owner._is_at_work:
                calls.append(name)
            return method(*given)

        return call

    with monkeypatch.context() as patched:
        patched.setattr(app.session, "declare", partial(port.together, []))  # the fixture does so each time
        for name, method in inspect.getmembers(port, inspect.iscoroutinefunction):
            patched.setattr(port, name, counted(name, method))
        if kind == "cancel":
            await job.acancel()
        else:
            job = await tasks.get(kind, plain).aenqueue()
        await port.work(lambda: False)
        if kind == "signal":
            await job.asignal("go")
            await port.work(lambda: False)
    assert (await job.ainfo()).state == ("cancelled" if kind == "cancel" else "done")
    assert 0 < len(calls) <= most, calls

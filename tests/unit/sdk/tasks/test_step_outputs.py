"""A step's only output is its result, and a job whose history has a stored change stops (rule J11)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from msgspec import Raw
from msgspec.structs import replace

from millpond._jobs.call import NULL, TaskCall
from millpond._jobs.history import Entry, JobHistory
from millpond.tasks import App, current
from millpond.tasks._rules.passes import Pass
from millpond.tasks._values.shape import decode_shape

CHANGES = {
    "a change": b'[{"path":[0],"argument":"list","parts":[{"value":1}],"kept":[0,0,0]}]',
    "a change that was not stored": b'[{"path":[0],"argument":"list","lost":"the changes are too large"}]',
    "a change of the result": b'[{"path":[0],"argument":"list","is_result":true}]',
    "a client's change that was too large": b"[]",
}


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


@pytest.fixture
def store_changes(monkeypatch):
    """Returns a function after which the entries of the step "fill" are stored as by feature level 28."""

    def begin(changes=CHANGES["a change"]):
        apply = JobHistory.apply

        def apply_with_changes(history, entry):
            is_loading = history not in writers
            if entry.name == "fill" and is_loading:
                entry = replace(entry, changes=Raw(changes), shape=Raw(b"[%s]" % bytes(entry.shape)))
            apply(history, entry)

        def note_loaded(rules):
            writers.append(rules.history)
            loaded(rules)

        writers, loaded = [], Pass._note_loaded
        monkeypatch.setattr(JobHistory, "apply", apply_with_changes)
        monkeypatch.setattr(Pass, "_note_loaded", note_loaded)

    return begin


def after_a_minute(job, tasks):
    tasks.advance(60)
    tasks.drain()
    info = job.info()
    return info.waits_for or info.state


def test_a_function_gets_its_very_arguments_and_the_body_gets_the_stored_result(app, millpond_tasks):
    millpond_tasks.replay = False  # the test compares the first pass with a replay
    seen = []

    def fill(basket: list[int]) -> list[int]:
        basket.append(1)
        return basket

    @app.task
    def order() -> None:
        basket = []
        result = current().step("fill", fill, basket)
        seen.append((basket, result, result is basket))
        current().sleep("nap", 60)

    order.enqueue().result()
    assert (seen[0], seen[-1]) == (([1], [1], False), ([], [1], False))


@pytest.mark.parametrize("changes", CHANGES)
@pytest.mark.parametrize("end", ["result", "error", "next try"])
def test_the_body_does_not_get_past_a_step_with_a_stored_change(
    app, millpond_tasks, store_changes, changes, end
):
    """It has no further step, so it would return a wrong result."""
    tries = []

    def fill(basket):
        tries.append(1)
        basket.append(1)
        if end != "result":
            raise OSError

    @app.task
    def order() -> list[int]:
        basket = []
        with suppress(OSError):
            current().using(retries=[30] if end == "next try" else 0).step("fill", fill, basket)
        current().sleep("nap", 30)
        return basket

    job = order.enqueue()
    millpond_tasks.drain()
    store_changes(CHANGES[changes])
    assert (after_a_minute(job, millpond_tasks), tries) == ("release", [1])


def test_no_other_branch_begins_a_step_before_the_one_with_a_stored_change(
    app, millpond_tasks, store_changes
):
    shipped = []

    async def ship(basket):
        await current().asleep("nap", 30)
        await current().astep("ship", shipped.append, basket)

    @app.task
    async def order() -> None:
        basket = []
        await asyncio.gather(ship(basket), current().astep("fill", basket.append, 1))

    job = order.enqueue()
    millpond_tasks.drain()
    store_changes()
    assert (after_a_minute(job, millpond_tasks), shipped) == ("release", [])


@pytest.mark.parametrize("names", [("fill", "fill"), ("fi*", "fi*"), ("fill", "")])
def test_a_body_that_has_declared_a_stored_change_goes_on(app, millpond_tasks, store_changes, names):
    """It declares that only after an earlier wait, which it repeats."""
    ran, deployed = [], []

    @app.task
    def order() -> None:
        current().sleep("first", 0)
        if deployed:
            current().patched(old=names[0], new=names[1])
        if names[1] or not deployed:
            current().step("fill", ran.append, "fill")
        current().sleep("nap", 30)
        current().step("ship", ran.append, "ship")

    job = order.enqueue()
    millpond_tasks.drain()
    store_changes()
    deployed.append(True)
    assert (after_a_minute(job, millpond_tasks), ran) == ("done", ["fill", "ship"])


def test_a_step_that_runs_again_from_its_start_has_no_stored_change():
    history = JobHistory(TaskCall("job", "task", "default", NULL, 0, 0))
    history.apply(Entry("pay", "waiting", 0, tries=1, changes=Raw(b"[]")))
    assert history.changing_steps() == ["pay"]
    history.apply(Entry("pay", "tried", 0, changes=Raw(b"[]")))
    assert history.changing_steps() == []


def test_a_shape_that_feature_level_28_has_stored_inside_a_list_is_read():
    history = JobHistory(TaskCall("job", "task", "default", NULL, 0, 0))
    history.apply(Entry("pay", "done", 0, shape=Raw(b'[{"type":"set"}]'), changes=Raw(b"[]")))
    assert decode_shape(history.steps["pay"].shape).type == "set"

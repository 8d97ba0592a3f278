"""Calls that meet another job with their id or key."""

from __future__ import annotations

import pytest

from millpond.errors import InvalidRequest
from millpond.tasks import Prepared, current


def test_a_stored_call_with_the_id_of_a_waiting_job_replaces_nothing(world):
    ran = []
    task = world.app.task(lambda number: ran.append(number) or number)
    job = task.enqueue(1)
    stored = bytes(task.using(id=job.id).prepare(2))
    with pytest.raises(InvalidRequest):
        world.app.send(Prepared.from_bytes(stored))
    world.start()
    assert job.result(30) == 1
    with pytest.raises(InvalidRequest):
        world.app.send(Prepared.from_bytes(stored))
    assert ran == [1]


def indexer(world, by, while_running):
    """Return a function that edits a document, and the versions that were indexed."""
    ran = []

    @world.app.task(unique="{document}" if by == "unique" else False)
    def index(document: int, version: int) -> int:
        if version == 1:
            while_running()
        ran.append(version)
        return version

    bound = index.using(debounce=0.05, id=None if by == "unique" else "index-7")
    if by == "stored":
        return lambda version: world.app.send(bound.prepare(7, version)), ran
    return lambda version: bound.enqueue(7, version), ran


@pytest.mark.parametrize("by", ["id", "unique", "stored"])
def test_edits_that_come_while_the_job_runs_make_it_run_once_more(world, by):
    later = []
    edit, ran = indexer(world, by, lambda: later.extend([edit(version) for version in (2, 3, 4)]))
    edit(1)
    world.start()
    world.until(lambda: later)
    assert [job.result(30) for job in later] == [4, 4, 4]
    assert ran == [1, 4]


@pytest.mark.parametrize("world", ["memory"], indirect=True)
@pytest.mark.parametrize("by", ["id", "unique"])
def test_a_waiting_edit_is_cancelled_with_its_job(world, by):
    edit, ran = indexer(world, by, lambda: (edit(2), world.app.job(current().id).cancel()))
    edit(1)
    for _ in range(3):
        world.memory.advance(60)
        world.memory.drain()
    assert ran == [1]


@pytest.mark.parametrize("world", ["memory"], indirect=True)
def test_only_its_own_handles_cancel_an_edit(world):
    later = []
    edit, ran = indexer(world, "unique", lambda: later.append((edit(2), ended.cancel())[0]))
    (ended := edit(0)).result()
    edit(1).result()
    assert later[0].result() == later[0].info().result == 2
    assert ran == [0, 1, 2]


@pytest.mark.parametrize("world", ["memory"], indirect=True)
def test_an_edit_that_commits_after_a_later_one_has_run_repeats_that_one_once(world):
    ran = []
    index = world.app.task(lambda version: ran.append(version) or version).using(id="index", debounce=1)
    slow = index.prepare(1)
    world.memory.advance(1)
    world.app.send(index.prepare(2)).result()
    for _ in range(2):
        assert world.app.send(slow).result() == 2
    assert ran == [2, 2]


def test_an_edit_replaces_a_job_that_waits_for_its_retry(world):
    invert = world.app.task(retries=[86_400])(lambda number: 1 / number)
    world.start()
    world.until_state(invert.using(id="a").enqueue(0), "retrying")
    job = invert.using(id="a", debounce=0.05).enqueue(2)
    assert (job.result(30), job.info().arguments) == (0.5, {"number": 2})


def test_sending_a_stored_job_removes_repeats(world):
    app = world.app
    prepared = app.task(lambda number: number).prepare(1)

    def is_new(*, removes_repeats):
        (job,) = app.session.call(app.sending([prepared], is_stored=removes_repeats))
        return job.is_new

    assert is_new(removes_repeats=True)
    assert not is_new(removes_repeats=True)
    assert is_new(removes_repeats=False)

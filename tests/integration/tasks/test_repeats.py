"""Calls that meet another job with their id or key."""

from __future__ import annotations

from millpond.tasks import Prepared


def test_a_stored_call_with_the_id_of_a_waiting_job_returns_that_job(world):
    ran = []
    task = world.app.task(lambda number: ran.append(number) or number)
    job = task.enqueue(1)
    stored = bytes(task.using(id=job.id).prepare(2))
    assert not world.app.send(Prepared.from_bytes(stored)).is_new
    world.start()
    assert job.result(30) == 1
    assert not world.app.send(Prepared.from_bytes(stored)).is_new
    assert ran == [1]

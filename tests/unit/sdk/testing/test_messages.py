"""Handlers can be tested without a broker."""

from __future__ import annotations

from millpond.testing import message


async def test_a_message_says_what_a_handler_did() -> None:
    async def handle(job) -> None:
        if job.attempt > 2:
            job.reject("tried too often")
        elif job.headers["kind"] == b"mail":
            await job.ack()
        else:
            job.nack(delay=5.0, reason="not yet")

    done = message(b"x", headers={"kind": b"mail"})
    assert done.outcome is None
    await handle(done)
    assert done.outcome == "ack"
    failed = message(b"x", key=b"k", headers={"kind": b"?"}, topic="jobs", attempt=2)
    await handle(failed)
    assert (failed.outcome, failed.delay, failed.reason) == ("nack", 5.0, "not yet")
    assert (failed.topic, failed.key, failed.id) == ("jobs", b"k", "jobs-0-0")
    dead = message({"any": "value"}, attempt=3)
    await handle(dead)
    assert (dead.outcome, dead.reason) == ("reject", "tried too often")


def test_a_message_can_be_used_as_by_a_worker_in_ones_own_hands() -> None:
    job = message(b"x")
    try:
        with job:
            raise ValueError("no")
    except ValueError:
        pass
    assert (job.outcome, job.reason) == ("nack", "ValueError: no")
    job = message(b"x")
    with job:
        pass
    job.ack().result()
    assert job.outcome == "ack"

"""Decisions of the owner of jobs that the simulations seldom or never reach."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from millpond._jobs.backend_types import Put
from millpond._jobs.call import Options, TaskInfo, call_of, encode
from millpond._jobs.history import Entry, run_of
from millpond._jobs.outcomes import ReportedOutcome
from millpond._jobs.owner import steps
from millpond._jobs.owner.change import Change, Write
from millpond._jobs.owner.commands import Begin, Continue, Delivery, Finish, Sighting
from millpond._jobs.owner.effects import Find, message_name
from millpond._jobs.owner.machine import Performed, Searched, checks_for, decide
from millpond._jobs.status import JOB, Status, put_of
from millpond.errors import InvalidRequest, TooManyKeys
from millpond.tasks._rules.batches import enqueue_batch, plan
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import ask, read_history
from millpond.tasks._unowned_format import histories
from millpond.tasks.backends.memory import Clock, MemoryPort
from millpond.wire.jobs import Mark


@pytest.fixture
def jobs():
    return Jobs(MemoryPort(Clock(1_800_000_000_000), None))


def new_call(jobs, job, key=""):
    call = call_of(TaskInfo(name="task", queue="q", keep=60), b"{}", Options(), job, jobs.port.now_ms())
    return replace(call, key=key, is_unique=bool(key))


async def test_a_purged_job_does_not_stand_for_the_next_call_with_its_key(jobs):
    """Rule J5."""
    await jobs.enqueue(new_call(jobs, "first", "key"), is_named=False)
    jobs.port.take().ack()
    assert await jobs.enqueue(new_call(jobs, "second", "key"), is_named=False) == ("second", True)
    assert (await jobs.read("first")).phase == "expired"


@pytest.mark.parametrize(
    ("is_restored", "topic", "phase", "messages"),
    [
        (False, "missing", "expired", 1),
        (False, "another", "expired", 1),
        (True, "missing", "open", 1),
        (True, "another", "open", 2),
    ],
)
async def test_a_job_ends_with_its_topic_unless_it_was_restored(jobs, is_restored, topic, phase, messages):
    """Rule J7."""
    await jobs.enqueue(new_call(jobs, "job"), is_named=True)
    status, owner = await jobs.read("job"), jobs.port.owner
    owner.keys.home = "another" if is_restored else owner.keys.home
    check = Find(message_name(status), status.stamp)
    owner.decide(Performed(JOB + "job", check, Searched(Sighting("settled", topic=topic))))
    assert ((await jobs.read("job")).phase, len(jobs.port.messages)) == (phase, messages)


async def test_a_batch_beyond_the_bound_of_members_is_refused_whole(jobs, monkeypatch):
    monkeypatch.setattr(steps, "MEMBERS_MAX", 2)
    calls, now_ms = [new_call(jobs, name) for name in "abcd"], jobs.port.now_ms()
    planned = plan(calls[:3], calls[3], name="", collects=False, token=jobs.port.new_id(), now_ms=now_ms)
    with pytest.raises(InvalidRequest, match="up to 2 others"):
        await enqueue_batch(jobs, planned)
    assert not jobs.port.messages


async def test_a_full_partition_gives_no_plain_job_a_record_and_finishes_the_owned_ones(jobs):
    def refuse():
        raise TooManyKeys(topic="state", partition=0, limit=1)

    await jobs.enqueue(new_call(jobs, "owned"), is_named=True)
    await jobs.send([plain := new_call(jobs, "plain")])
    jobs.port.owner.keys.check_room = refuse
    begin = Begin("plain", Delivery("worker", plain, 1), stores_start=True)
    for refused in (ask(jobs.port, begin), jobs.cancel("plain")):
        with pytest.raises(TooManyKeys):
            await refused
    assert await jobs.cancel("owned") == "cancelled"


async def test_a_redriven_message_of_a_forgotten_job_is_refused_and_not_dropped(jobs):
    call = replace(new_call(jobs, "job"), token="token")
    with pytest.raises(InvalidRequest, match="is forgotten"):
        await ask(jobs.port, Begin("job", Delivery("worker", call, 1, is_redriven=True)))


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_job_that_is_done_frees_its_key_with_one_write_of_its_record(jobs, is_damaged):
    """Rule J5. If the key cannot be read, the result still counts, and the effect stays."""
    await jobs.enqueue(new_call(jobs, "job", "key"), is_named=False)
    keys, delivery = jobs.port.owner.keys, Delivery("worker", (await jobs.read("job")).call, 1)
    keys.is_local = lambda _: True
    if is_damaged:
        keys.write(Write("unique:key", b"no JSON"))
    change = Change(keys, jobs.port.now_ms(), jobs.port.new_id)
    decide(change, Finish("job", delivery, ReportedOutcome("done", change.now_ms)))
    record = change.written[JOB + "job"]
    assert (record.status.phase, bool(record.effects)) == ("done", is_damaged)
    assert change.savepoint == len(change.written) == (1 if is_damaged else 2)


async def store_legacy(jobs, call, *entries):
    """Store the first chunk of a job's history, as a legacy SDK does."""
    chunk = encode({"entries": entries, "writer": "a legacy pass"})
    await jobs.port.put([Put(histories._chunk_key(run_of(call), 0), chunk, 0)])


@pytest.mark.parametrize("has_status", [False, True])
async def test_a_signal_is_too_late_after_a_timeout_that_a_legacy_pass_has_stored(jobs, has_status):
    """Rule J9."""
    call = replace(new_call(jobs, "job"), token="token" if has_status else "")
    await jobs.send([call])
    if has_status:
        await jobs.port.put([put_of(Status(call, has_begun=True), 0, jobs.port.now_ms())])
    await store_legacy(jobs, call, Entry("veto", "timed_out", 1, "signal"))
    with pytest.raises(InvalidRequest):
        await jobs.signal("job", name="veto", value=b"1")
    assert not (await read_history(jobs.port, call)).signals


async def test_a_retry_keeps_the_steps_that_a_legacy_worker_has_stored_for_a_signalled_job(jobs):
    """Rule J9."""
    await jobs.send([call := new_call(jobs, "job")])
    await jobs.signal("job", name="go", value=b"1")
    jobs.port.take().release(0)
    await store_legacy(jobs, call, Entry("charge", "done", 1))
    assert await jobs.cancel("job") == "cancelled"
    assert (await jobs.retry("job")).status.owned.has_legacy_steps


@pytest.mark.parametrize("older", ["order:value", "job:second"])
async def test_a_fifo_goes_on_after_a_restore_has_it_and_its_jobs_at_different_moments(jobs, older):
    """Rule J21."""
    owner = jobs.port.owner
    for job in ("first", "second", "third"):
        await jobs.enqueue(replace(new_call(jobs, job), order="value"), is_named=False)
    waiting = owner.keys.read("job:second")
    await jobs.cancel("first")
    if older == "job:second":  # it has not heard of its turn
        owner.keys.write(Write(older, waiting.value, mark=Mark(is_protected=True)))
    else:  # the FIFO does not exist yet
        await jobs.cancel("second")
        third = await jobs.read("third")
        owned = replace(third.owned, stage="asleep", ticket=replace(third.owned.ticket, state="waiting"))
        waiting = encode(replace(third, phase="held", owned=owned))
        owner.keys.write(Write("job:third", waiting, mark=Mark(is_protected=True)))
        for key in (older, f"ticket:{owned.ticket.id}"):
            owner.keys.write(Write(key, None))
    job = "second" if older == "job:second" else "third"
    assert (await jobs.read(job)).awaited_fifo == "value"
    owner._perform(JOB + job, checks_for(owner.change(), JOB + job))
    owner.catch_up()
    assert (await jobs.read(job)).phase == "open"


async def test_a_new_run_without_an_order_frees_the_value(jobs):
    for job in ("first", "second"):
        await jobs.enqueue(replace(new_call(jobs, job), order="value"), is_named=False)
    delivery = Delivery("delivery", (await jobs.read("first")).call, 1)
    outcome = ReportedOutcome("snooze", jobs.port.now_ms())
    await ask(jobs.port, Continue("first", delivery, new_call(jobs, "next"), outcome))
    assert (await jobs.read("second")).awaited_fifo == ""

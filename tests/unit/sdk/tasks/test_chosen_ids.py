"""An id never swallows the work of another task (rule J17)."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace

from millpond.errors import InvalidConfig, InvalidRequest
from millpond.tasks import App, current
from millpond.tasks._body_sends import UNNOTED
from millpond.tasks.deferral import Deferred
from millpond.tasks.outbox import Row, send_rows
from millpond.tasks.task import Prepared, Task


def body(order: int = 0, note: str = "") -> int:
    return order


@pytest.fixture
def app(millpond_tasks):
    return App("shop")


@pytest.fixture
def charge(app):
    return app.task(name="charge", keep=60)(body)


@pytest.fixture
def ship(app):
    return app.task(name="ship")(body)


def relay(app, prepared):
    """Return the errors of an outbox with this row."""
    return list(app.session.call(partial(send_rows, app, [Row(1, bytes(prepared), 0)])).values())


def rejected(app):
    return {it.id for it in app.jobs(task="millpond.rejected_job")}


def through_outbox(app, bound, order):
    """Raise the failure that a row in conflict leaves."""
    earlier = rejected(app)
    assert not relay(app, bound.prepare(order))
    for job in rejected(app) - earlier:
        raise InvalidRequest(reason=app.job(job).info().arguments["reason"])


PATHS = {
    "enqueue": lambda _, bound, order: bound.enqueue(order),
    "send": lambda app, bound, order: app.send(bound.prepare(order)),
    "after commit": lambda app, bound, order: Deferred(
        app, [bound.prepare(order)], UNNOTED, is_coming=False
    ).send(),
    "outbox": through_outbox,
}
on_every_path = pytest.mark.parametrize("send", PATHS.values(), ids=PATHS)


@on_every_path
@pytest.mark.parametrize("chosen", ["order-17", None])
@pytest.mark.parametrize("debounce", [None, 5])
def test_the_id_of_another_task_is_rejected(app, millpond_tasks, charge, ship, *, send, chosen, debounce):
    job = charge.using(id=chosen).enqueue(17)
    for _ in ("waiting", "done"):
        with pytest.raises(InvalidRequest, match="belongs to a job of task charge, so ship was not"):
            send(app, ship.using(id=job.id, debounce=debounce), 18)
        assert job.result() == 17
        millpond_tasks.advance(1)


@on_every_path
@pytest.mark.parametrize("chosen", ["order-17", None])
def test_other_arguments_and_a_cancelled_job_raise(app, millpond_tasks, charge, send, chosen):
    job = charge.using(id=chosen).enqueue(17)
    bound = charge.using(id=job.id)
    send(app, bound, 17)
    with pytest.raises(InvalidRequest, match="has other arguments"):
        send(app, charge.using(id=charge.using(id=chosen and "order-18").enqueue(18).id), 19)
    job.cancel()
    millpond_tasks.advance(1)
    with pytest.raises(InvalidRequest, match="was cancelled"):
        send(app, bound, 17)
    send(app, bound.using(keep_existing=True), 19)
    assert job.info().state == "cancelled"


def test_a_prepared_job_can_be_sent_again_after_its_cancellation(app, charge):
    prepared = charge.using(id="a").prepare(1)
    app.send(prepared).cancel()
    assert not app.send(prepared).is_new


def test_a_batch_with_other_jobs_or_a_cancelled_one_raises(charge):
    named = charge.using(id="all")
    batch = named.enqueue_many([(1,)])
    assert not named.enqueue_many([(1,)]).is_new
    with pytest.raises(InvalidRequest):
        named.enqueue_many([(2,)])
    batch.cancel()
    with pytest.raises(InvalidRequest):
        named.enqueue_many([(1,)])
    assert named.using(keep_existing=True).enqueue_many([(2,)]).jobs == batch.jobs


async def test_keep_existing_returns_the_job_and_needs_an_id(charge):
    with pytest.raises(InvalidConfig):
        charge.using(keep_existing=True).enqueue(1)
    await charge.using(id="a").aenqueue(1)
    job = await charge.using(id="a", keep_existing=True).aenqueue(2)
    assert (job.is_new, await job.aresult()) == (False, 1)


def test_a_continued_job_is_compared_with_its_start(app, ship):
    middle = app.task(name="middle")(lambda: current().continue_as(ship.later(2)))
    first = app.task(name="first")(lambda order: current().continue_as(middle.later()))
    assert first.using(id="a").enqueue(1).result() == 2
    assert not first.using(id="a").enqueue(1).is_new
    with pytest.raises(InvalidRequest, match="other arguments"):
        first.using(id="a").enqueue(2)
    for task in (middle, ship):
        with pytest.raises(InvalidRequest, match="a job of task first"):
            task.using(id="a").enqueue()


@pytest.mark.parametrize("direction", [1, -1], ids=["deploy", "rollback"])
def test_a_renamed_task_keeps_its_ids(app, charge, direction):
    renamed = Task(app, body, {"name": "bill", "aliases": ["charge"]})
    earlier, later = [charge, renamed][::direction]
    for job in (earlier.using(id="a").enqueue(1), earlier.enqueue(1)):
        assert not later.using(id=job.id).enqueue(1).is_new
    earlier.using(id="all").enqueue_many([(1,)])
    assert not later.using(id="all").enqueue_many([(1,)]).is_new


@pytest.mark.parametrize("older", [0, 1], ids=["record", "caller"])
def test_the_job_is_returned_if_an_older_version_left_the_aliases_unknown(app, charge, ship, older):
    calls = [task.using(id="a").prepare(1) for task in (charge, ship)]
    calls[older] = replace(calls[older], call=replace(calls[older].call, aliases=None))
    assert [app.send(call).is_new for call in calls] == [True, False]


def test_a_row_in_conflict_becomes_one_failed_job(app, millpond_tasks, charge):
    charge.using(id="a").enqueue(1)
    row = charge.using(id="a").prepare(2)
    assert not relay(app, row)
    assert not relay(app, row)
    assert [it.task for it in millpond_tasks.drain().failed] == ["millpond.rejected_job"]
    assert app.job("a").result() == 1


def test_a_deferred_batch_cannot_take_the_id_of_another_task(app, charge, ship):
    charge.using(id="all").enqueue_many([(1,)])
    record, (call,), _ = ship.using(id="all")._planned([ship.prepare(1).call], None, "wait", UNNOTED)
    member = Prepared(app.name, call, batch=record)
    assert not relay(app, member)
    assert len(rejected(app)) == 1
    with pytest.raises(InvalidRequest, match="with jobs of charge"):
        Deferred(app, [member], UNNOTED, is_coming=False).send()


@pytest.mark.parametrize("continues", [False, True])
def test_equal_arguments_are_the_same_work_however_they_are_spelled(app, continues):
    @app.task
    def weigh(kilos: float, is_fragile: bool = False, is_last: bool = False):
        if continues and not is_last:
            current().continue_as(weigh.later(0, is_last=True))

    for name, first in (("short", (2,)), ("long", (2.0, False))):
        named = weigh.using(id=name)
        named.enqueue(*first).result()
        assert not any(named.enqueue(*again).is_new for again in [(2,), (2.0,), (2, False, False)])
        for other in [(2.5,), (2, True)]:
            with pytest.raises(InvalidRequest):
                named.enqueue(*other)

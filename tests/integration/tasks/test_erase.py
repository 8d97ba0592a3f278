"""Erasing jobs leaves none of their data on any broker's disk, and other jobs as they were (rule J29)."""

import threading
from contextlib import closing, suppress
from unittest.mock import patch

import pytest

from millpond.errors import ErasureIncomplete, InvalidConfig, InvalidRequest, UnknownJob
from millpond.tasks import App, JobCancelled, JobFailed, current
from millpond.tasks._erasure import _ClusterLogs
from millpond.tasks._rules.erasure_search import Search
from millpond.testing import LocalCluster
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until


@pytest.fixture(scope="module")
def brokers():
    with LocalCluster(3) as made:
        yield made


@pytest.fixture
def app(brokers, name):
    with closing(App(name, bootstrap=brokers.bootstrap, timeout=WAIT_SECONDS)) as made:
        yield made


@pytest.fixture
def ann(name):
    """A customer whose name no other test stores."""
    return f"ann<{name}>"


@pytest.fixture
def bob(name):
    return f"bob<{name}>"


def files_with(brokers, secret):
    found = []
    for path in brokers.data_dir.rglob("*"):
        with suppress(OSError):  # it was removed meanwhile
            if path.is_file() and secret.encode() in path.read_bytes():
                found.append(str(path.relative_to(brokers.data_dir)))
    return found


def erased(app, brokers, customer):
    assert files_with(brokers, customer)
    erasure = app.erase(field=f"customer={customer}", timeout=WAIT_SECONDS)
    assert files_with(brokers, customer) == []
    return erasure


def states(app):
    return {it.id: it.state for it in app.jobs(limit=1000)}


def until_state(job, state):
    block_until(lambda: job.info().state == state)


def test_nothing_is_left_of_a_customers_jobs_in_any_state(app, brokers, ann, bob):
    undone = []

    @app.task(name="shout", rate=1000)
    def shout(text: str) -> str:
        return text + "!"

    @app.task(name="mail", retries=[3600], priority="high")
    def mail(customer: str, kind: str) -> str:
        job = current()
        if kind == "retrying":
            raise OSError(customer)
        if kind == "sleeping":
            job.step("large", lambda: customer * 300)
            for _ in range(30):
                job.emit(customer * 5)
            job.call("child", shout.later(customer))
            try:
                job.sleep("later", 86400)
            except JobCancelled:
                with job.undoing():
                    job.call("undo", shout.later(customer))
                    job.step("note", undone.append, customer)
                raise
        return customer

    @app.task(name="fail", retries=0, queue="other", order="{customer}", on_failed="pause")
    def fail(customer: str) -> None:
        raise OSError(customer)

    def enqueue(customer):
        jobs = {
            "done": mail.enqueue(customer, "done"),
            "retrying": mail.enqueue(customer, "retrying"),
            "failed": fail.enqueue(customer),
        }
        waiting = [
            mail.enqueue(customer, "sleeping"),
            mail.using(delay=86400).enqueue(customer, "done"),
            fail.enqueue(customer),
        ]
        for state, job in jobs.items():
            until_state(job, state)
        block_until(lambda: waiting[0].info().step == "later")
        waiting[0].signal(f"for {customer}", customer)
        waiting[0].send_message("chat", customer)
        block_until(lambda: waiting[0].info().step == "later")
        app.schedules.set(f"report-{len(app.schedules.list())}", mail.prepare(customer, "done"), every=86400)

    with working(app):
        enqueue(bob)
        of_bob = states(app)
        enqueue(ann)
        of_ann = states(app).keys() - of_bob.keys()
        dry = app.erase(field=f"customer={ann}", dry_run=True)
        assert (set(dry.jobs), dry.schedules) == (of_ann, ("report-1",))
        assert states(app).keys() == of_ann | of_bob.keys()

        erasure = erased(app, brokers, ann)
        assert len(erasure.jobs) == len(of_ann) + 2  # the clean-up's child, and the unread message
        assert undone == [ann]
        assert states(app) == of_bob
        assert [it.id for it in app.schedules.list()] == ["report-0"]
        assert app.erase(field=f"customer={ann}").jobs == ()
        for job in of_ann:
            with pytest.raises(UnknownJob):
                app.job(job).retry()
        until_state(fail.enqueue(ann), "failed")  # her value is no longer paused


def test_a_parent_keeps_all_but_what_it_has_of_an_erased_child(app, brokers, ann, bob):
    @app.task(name="bill", retries=0)
    def bill(customer: str, fails: bool) -> str:
        if fails:
            raise OSError(customer)
        return customer * 200

    @app.task(name="all", retries=0)
    def bill_all(fails: bool) -> int:
        bills = current().call_many("bills", [bill.later(ann, fails), bill.later(bob, False)])
        current().wait("approved")
        return len(bills)

    with working(app):
        waiting, failed = bill_all.enqueue(False), bill_all.enqueue(True)
        until_state(failed, "failed")
        block_until(lambda: waiting.info().step == "approved")
        with pytest.raises(ErasureIncomplete) as raised:
            app.erase(field=f"customer={ann}", timeout=3)
        assert waiting.id in raised.value.remaining
        waiting.signal("approved")
        assert waiting.result(WAIT_SECONDS) == 2

        assert len(erased(app, brokers, ann).jobs) == 2
        assert waiting.result() == 2
        assert [it.result for it in app.jobs(task="bill")] == [bob * 200] * 2
        failed.retry()
        with pytest.raises(JobFailed):
            failed.result(WAIT_SECONDS)
        assert files_with(brokers, ann) == []


def test_a_child_is_erased_with_a_parent_of_which_only_the_message_is_left(app, brokers, ann, bob):
    @app.task(name="mail")
    def mail(address: str) -> None: ...

    @app.task(name="welcome")
    def welcome(customer: str) -> None:
        current().call("mail", mail.later(f"{customer}@example.com"))

    state = f"tasks.{app.name}.state"
    with working(app), brokers.sync_client() as client, client.table(state, lazy=True) as table:
        for customer in (bob, ann):
            job = welcome.enqueue(customer)
            job.result(WAIT_SECONDS)
            table.delete(f"job:{job.id}".encode())  # as its expiry does
        client.admin.compact_topic(state)
    assert erased(app, brokers, ann).tasks == {"welcome": 1, "mail": 1}
    assert [it.task for it in app.jobs()] == ["mail"]


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_child_that_was_kept_as_another_customers_survives_later_erases(
    app, brokers, ann, bob, is_interrupted
):
    @app.task(name="reward")
    def reward(customer: str) -> None: ...

    @app.task(name="refer")
    def refer(customer: str) -> None:
        current().call("reward", reward.later(bob))

    with working(app):
        refer.enqueue(ann).result(WAIT_SECONDS)
    if is_interrupted:
        with patch.object(_ClusterLogs, "remove", side_effect=TimeoutError), pytest.raises(TimeoutError):
            app.erase(field=f"customer={ann}")
    else:
        assert erased(app, brokers, ann).tasks == {"refer": 1}
    app.erase(["no-job"])
    assert files_with(brokers, ann) == []
    assert [it.task for it in app.jobs()] == ["reward"]


def test_a_job_that_is_now_another_customers_loses_only_its_earlier_values(app, brokers, ann, bob):
    @app.task(name="visit")
    def visit(customer: str) -> str:
        seen = current().step("look", lambda: customer * 300)
        if customer == ann:
            current().continue_as(visit.prepare(bob))
        current().wait("go")
        return seen

    @app.task(name="ship")
    def ship(address: str) -> str:
        return address

    @app.task(name="order")
    def order(customer: str) -> None:
        current().continue_as(ship.prepare(customer))

    with working(app):
        ship_later = app.task(name="later")(lambda customer: customer).using(id="sync", debounce=3600)
        ship_later.enqueue(ann)
        debounced = ship_later.enqueue(bob)
        visiting, shipped = visit.enqueue(ann), order.enqueue(ann)
        shipped.result(WAIT_SECONDS)
        block_until(lambda: visiting.info().step == "go")

        assert erased(app, brokers, ann).jobs == (shipped.id,)
        assert states(app) == {debounced.id: "scheduled", visiting.id: "scheduled"}
        visiting.signal("go")
        assert visiting.result(WAIT_SECONDS) == bob * 300


def test_a_running_job_is_erased_only_once_it_has_stopped(app, brokers, ann):
    has_begun, may_end = threading.Event(), threading.Event()

    @app.task(name="slow")
    def slow(customer: str) -> str:
        current().progress(1, note=customer)
        has_begun.set()
        may_end.wait(WAIT_SECONDS)
        return customer

    with working(app):
        job = slow.enqueue(ann)
        assert has_begun.wait(WAIT_SECONDS)
        with pytest.raises(ErasureIncomplete) as raised:
            app.erase([job.id], timeout=1)
        assert job.id in raised.value.remaining
        may_end.set()
        assert erased(app, brokers, ann).jobs == (job.id,)


def test_a_debounced_call_that_waits_for_another_customers_job_is_dropped(app, brokers, ann, bob):
    @app.task(name="sync")
    def sync(customer: str) -> str:
        current().wait("go")
        return customer

    with working(app):
        job = sync.using(id="sync", debounce=0.01).enqueue(bob)
        block_until(lambda: job.info().step == "go")
        sync.using(id="sync", debounce=0.01).enqueue(ann)
        assert erased(app, brokers, ann).jobs == ()
        job.signal("go")
        assert job.result(WAIT_SECONDS) == bob


def test_a_continuation_expires_without_the_result_of_an_erased_member(app, brokers, ann, bob):
    bill = app.task(name="bill")(lambda customer: 1)
    report = app.task(name="report")(lambda: "sent")
    batch = bill.enqueue_many([(ann,), (bob,)], then=report.later())
    assert len(erased(app, brokers, ann).jobs) == 1
    with working(app):
        block_until(lambda: sorted(states(app).values()) == ["done", "expired"])
    assert batch.then.info().state == "expired"


@pytest.mark.everyday
def test_an_erased_id_can_be_used_again(app, brokers, ann, bob):
    echo = app.task(name="echo")(lambda customer: customer).using(id="one")
    with working(app):
        echo.enqueue(ann).result(WAIT_SECONDS)
        assert app.erase(["one"]).jobs == ("one",)
        assert echo.enqueue(bob).result(WAIT_SECONDS) == bob
        assert app.erase(field=f"customer={ann}").jobs == ()
    assert (files_with(brokers, ann), states(app)) == ([], {"one": "done"})


def test_an_erase_fails_for_as_long_as_a_broker_is_down(app, brokers, ann):
    app.task(name="echo")(lambda customer: customer).enqueue(ann)
    brokers.stop(2)
    try:
        for _ in range(2):
            with pytest.raises(ErasureIncomplete):
                app.erase(field=f"customer={ann}")
    finally:
        brokers.restart(2)
    app.erase(field=f"customer={ann}")
    assert files_with(brokers, ann) == []


@pytest.mark.parametrize(
    "wanted", [{}, {"field": "customer"}, {"field": "customer="}, {"field": {"a": 1}}, {"ids": "one"}]
)
def test_a_call_that_names_nobody_is_rejected(app, wanted):
    with pytest.raises(InvalidConfig):
        app.erase(**wanted)


def test_an_app_in_a_directory_rejects_an_erase(tmp_path):
    with closing(App("shop", directory=tmp_path)) as app, pytest.raises(InvalidRequest):
        app.erase(["one"])


def test_one_call_erases_several_customers_and_names_what_it_has_not_found(app, brokers, ann, bob):
    bill = app.task(name="bill")(lambda customer: None)
    refund = app.task(name="refund")(lambda payer: None)
    *jobs, kept = bill.enqueue(ann), bill.enqueue(17), refund.enqueue(bob), bill.enqueue("cy")
    fields = [f"customer={ann}", "customer=17.0", "customer=Cy", f"payer={bob}"]
    for dry_run in (True, False):
        erasure = app.erase(["no-job"], field=fields, dry_run=dry_run)
        assert (set(erasure.jobs), erasure.unmatched) == ({it.id for it in jobs}, ("no-job", "customer=Cy"))
    assert (list(states(app)), files_with(brokers, ann), files_with(brokers, bob)) == ([kept.id], [], [])


def test_the_brokers_finish_all_names_of_an_incomplete_erase(app, brokers, ann, bob):
    app.task(name="bill")(lambda customer: None).enqueue(ann)
    app.task(name="refund")(lambda payer: None).enqueue(bob)
    brokers.stop(2)
    try:
        with pytest.raises(ErasureIncomplete):
            app.erase(field=[f"customer={ann}", f"payer={bob}"])
    finally:
        brokers.restart(2)
    block_until(lambda: files_with(brokers, ann) + files_with(brokers, bob) == [])


def test_an_erase_reads_each_record_once(app, ann, bob):
    bill = app.task(name="bill")(lambda customer: None)
    with working(app):
        for job in [bill.enqueue(customer) for customer in (ann, *[bob] * 20)]:
            job.result(WAIT_SECONDS)
    with patch.object(Search, "_see_call", autospec=True, side_effect=Search._see_call) as reading:
        app.erase(field=f"customer={ann}")
    of_bob = [it for it in reading.call_args_list if bob.encode() in bytes(it.args[1].arguments)]
    assert len(of_bob) == 2 * 20  # a message and a status


def test_a_customer_whose_id_differs_only_in_case_is_kept(app):
    @app.task(name="bill")
    def bill(customer: str) -> None: ...

    erased, _ = bill.enqueue("cus_aB1"), bill.enqueue("cus_Ab1")
    assert app.erase(field="customer=cus_aB1", dry_run=True).jobs == (erased.id,)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_task_that_erases_keeps_its_own_job(app, ann, is_async):
    @app.task(name="bill")
    def bill(customer: str) -> None: ...

    def forget(customer: str) -> dict[str, int]:
        return current().step("erase", lambda: app.erase(field=f"customer={customer}").tasks)

    async def aforget(customer: str) -> dict[str, int]:
        return (await app.aerase(field=f"customer={customer}")).tasks

    task = app.task(name="forget", retries=0)(aforget if is_async else forget)
    with working(app):
        bill.enqueue(ann).result(timeout=WAIT_SECONDS)
        assert task.enqueue(ann).result(timeout=WAIT_SECONDS) == {"bill": 1}


def test_a_child_cannot_erase_its_parent(app, ann):
    @app.task(name="forget", retries=0)
    def forget(customer: str) -> None:
        app.erase(field=f"customer={customer}")

    @app.task(name="leave", retries=0)
    def leave(customer: str) -> None:
        current().call("forget", forget.later(customer))

    with working(app), pytest.raises(JobFailed, match="InvalidRequest"):
        leave.enqueue(ann).result(timeout=WAIT_SECONDS)
    assert set(states(app).values()) == {"failed"}


def test_what_an_interrupted_erase_has_left_is_removed_but_not_reported(app, brokers, ann, bob):
    @app.task(name="bill")
    def bill(customer: str) -> None: ...

    bill.enqueue(ann)
    with patch.object(_ClusterLogs, "remove", side_effect=TimeoutError), pytest.raises(TimeoutError):
        app.erase(field=f"customer={ann}")
    assert app.erase(field=f"payer={bob}").jobs == ()
    assert files_with(brokers, ann) == []

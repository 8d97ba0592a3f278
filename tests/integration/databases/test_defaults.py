"""Without any option, a job follows the Django transaction in which it is enqueued."""

import io
import unittest
from contextlib import closing
from unittest.mock import call

import django.test
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.db import connection, connections, transaction
from django.test.utils import override_settings, setup_test_environment, teardown_test_environment

from millpond.django import transactions
from millpond.django.settings import outbox_aliases
from millpond.errors import InvalidConfig, InvalidRequest
from millpond.tasks import App, JobFailed, Prepared, Task, UnknownJob, current
from tests.integration.databases.project import workers
from tests.integration.databases.shop.models import notes
from tests.integration.databases.shop.tasks import app, approve, echo, note, note_in_transaction, note_once
from tests.support.waiting import WAIT_SECONDS, block_until

pytestmark = pytest.mark.usefixtures("database")


@pytest.fixture(params=["cluster", "millpond_tasks"])
def anywhere(request):
    """A cluster without workers, or the jobs in memory."""
    request.getfixturevalue(request.param)


def row_count():
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM millpond_outbox")
        return cursor.fetchone()[0]


def in_test_case(test, kind=django.test.TestCase):
    case = type("Case", (kind,), {"test": test})
    result = unittest.TextTestRunner(io.StringIO()).run(unittest.TestSuite([case("test")]))
    assert (result.testsRun, result.errors, result.failures) == (1, [], [])


@pytest.mark.usefixtures("anywhere")
@pytest.mark.parametrize(
    "enqueue",
    [
        note.enqueue,
        async_to_sync(note.aenqueue),
        lambda text: note.enqueue_many([(text,)]).jobs[0],
        lambda text: async_to_sync(note.aenqueue_many)([(text,)]).jobs[0],
        echo.enqueue,
    ],
)
def test_a_job_exists_right_after_the_commit_and_never_after_a_rollback(enqueue):
    ids = []
    for is_rolled_back in (True, False):
        with transaction.atomic():
            ids.append(enqueue("ann").id)
            assert row_count() == 1
            transaction.set_rollback(is_rolled_back)
    assert row_count() == 0
    assert app.job(ids[1]).cancel() == "cancelled"
    with pytest.raises(UnknownJob):
        app.job(ids[0]).info()


@pytest.mark.usefixtures("anywhere")
def test_a_job_can_be_sent_in_spite_of_a_transaction():
    with transaction.atomic():
        job = note.using(after_commit=False).enqueue("ann")
        transaction.set_rollback(True)
    assert job.cancel() == "cancelled"


@pytest.mark.usefixtures("anywhere")
def test_using_a_job_before_its_commit_raises():
    with transaction.atomic():
        job, batch = note.enqueue("ann"), note.enqueue_many([("bob",)])
        uses = [job.result, job.info, job.cancel, job.output, lambda: job.signal("go"), batch.results]
        for use in (*uses, batch.cancel, async_to_sync(job.aresult), async_to_sync(batch.aresults)):
            with pytest.raises(InvalidRequest):
                use()
    assert [job.cancel(), batch.jobs[0].cancel()] == ["cancelled"] * 2


def test_the_id_of_a_duplicate_leads_to_the_unique_job(cluster, tmp_path):
    first, other = approve.enqueue("ann"), approve.enqueue("bob")
    with transaction.atomic():
        second, third = app.job(approve.enqueue("ann").id), app.job(approve.enqueue("bob").id)
    assert second.id != first.id == second.info().id
    assert third.cancel() == other.info().state == "cancelled"
    assert second.signal("answer", "yes")
    with workers(tmp_path):
        assert [item.value for item in second.output(timeout=WAIT_SECONDS)] == ["ann"]
        assert second.result(WAIT_SECONDS) == "yes"


def test_a_worker_relays_what_the_caller_could_not_send(away, tmp_path, monkeypatch):
    monkeypatch.setattr(transactions, "_paused_until", {})
    with away(app), transaction.atomic():
        job = note.enqueue("kept")
    assert row_count() == 1
    with workers(tmp_path):
        assert job.result(WAIT_SECONDS) == "kept"
        block_until(lambda: row_count() == 0)


def test_a_job_that_a_relay_has_sent_first_is_still_new(millpond_tasks):
    with transaction.atomic():
        transaction.on_commit(millpond_tasks.drain)
        job = note.enqueue("ann")
    millpond_tasks.drain()
    assert (job.is_new, notes()) == (True, ["ann"])


def test_a_row_whose_id_was_used_for_other_work_becomes_a_failed_job(millpond_tasks):
    note.using(id="one").enqueue("ann")
    with transaction.atomic():
        note.using(id="one").enqueue("ann")
        note.using(id="one", keep_existing=True).enqueue("cyd")
        note.using(id="one").enqueue("bob")
    (failed,) = millpond_tasks.drain().failed
    assert (failed.task, failed.arguments["arguments"]) == ("millpond.rejected_job", {"text": "bob"})
    assert (notes(), row_count()) == (["ann"], 0)


def test_djangos_test_case_has_its_jobs_in_memory(millpond_tasks):
    def test(case):
        assert note.enqueue("outside").result() == "outside"
        for text in ("committed", "rolled back"):
            with transaction.atomic():
                jobs[text] = note.enqueue(text)
                transaction.set_rollback(text == "rolled back")
        assert jobs["committed"].result() == "committed"
        with case.captureOnCommitCallbacks(execute=True), transaction.atomic():
            note.enqueue("with hooks")
        with transaction.atomic():
            note.enqueue("waiting")
        assert millpond_tasks.enqueued(note)[-2:] == [call("with hooks"), call("waiting")]
        millpond_tasks.drain()
        assert notes() == ["committed", "outside", "waiting", "with hooks"]

    jobs = {}
    in_test_case(test)


def test_djangos_test_case_reaches_a_cluster_although_it_never_commits(cluster):
    def test(_):
        jobs = [note.enqueue("outside")]
        with transaction.atomic():
            jobs.append(note.enqueue("inside"))
        assert [job.cancel() for job in jobs] == ["cancelled"] * 2

    in_test_case(test)


@pytest.mark.usefixtures("millpond_tasks")
class TestErrors:
    def test_a_missing_table_names_the_migration(self):
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("DROP TABLE millpond_outbox")
            with pytest.raises(InvalidConfig, match=r"manage\.py migrate"):
                note.enqueue("ann")
            transaction.set_rollback(True)

    def test_with_a_manual_transaction_beside_another_the_caller_chooses(self):
        transaction.set_autocommit(False, "other")
        try:
            with transaction.atomic():
                with pytest.raises(InvalidConfig):
                    note.enqueue("ann")
                job = note.using(outbox="default").enqueue("bob")
        finally:
            transaction.set_autocommit(True, "other")
        assert job.result() == "bob"

    def test_what_no_worker_would_relay_is_rejected(self):
        with transaction.atomic("without_outbox"), pytest.raises(InvalidConfig, match="OUTBOXES"):
            note.enqueue("ann")
        with transaction.atomic(), pytest.raises(InvalidConfig, match=r"tasks\.py"):
            App("unknown").task(name="plain")(lambda: None).enqueue()

    def test_a_transaction_may_be_in_a_step_but_not_around_one(self):
        assert note_in_transaction.enqueue("inside").result() == "inside"
        with pytest.raises(JobFailed, match="transaction"):
            note_in_transaction.enqueue("around").result()
        assert notes() == ["inside"]


@pytest.mark.usefixtures("anywhere")
@pytest.mark.parametrize("send", [app.send, async_to_sync(app.asend)])
def test_a_prepared_job_follows_the_transaction_unless_it_was_stored(send):
    stored = Prepared.from_bytes(bytes(note.prepare("stored")))
    with transaction.atomic():
        undone = send(note.prepare("undone"))
        immediate = [send(stored), send(note.using(after_commit=False).prepare("now"))]
        transaction.set_rollback(True)
    with transaction.atomic():
        committed = send(note.prepare("committed"))
    assert {job.info().state for job in [*immediate, committed]} == {"queued"}
    with pytest.raises(UnknownJob):
        undone.info()


@pytest.mark.usefixtures("anywhere")
def test_the_handle_of_a_reused_id_raises_after_the_commit():
    note.using(id="reused").enqueue("ann")
    with transaction.atomic():
        job = note.using(id="reused").enqueue("bob")
    assert (job.is_new, row_count()) == (False, 1)
    with pytest.raises(InvalidRequest):
        job.result(timeout=0)


def test_a_body_remembers_an_enqueue_only_once_it_has_committed(millpond_tasks, monkeypatch):
    rollbacks, handles = [False, False, True], []

    def flow(text):
        with transaction.atomic():
            handles.append(note.using(id="from a body").enqueue("ann"))
            transaction.set_rollback(rollbacks.pop())
        current().sleep("first", 1)
        current().sleep("second", 1)
        return text

    monkeypatch.setattr(note_once, "function", flow)
    note_once.enqueue("go").result()
    assert notes() == ["ann"]
    assert [job.is_coming for job in handles] == [True, True, False]


@pytest.mark.parametrize(("outer", "inner"), [("default", "other"), ("other", "default")])
@pytest.mark.parametrize("rolled_back", [None, "inner", "outer", "savepoint"])
@pytest.mark.parametrize("task", [note, echo])
def test_a_job_in_two_transactions_waits_for_both(millpond_tasks, outer, inner, rolled_back, task):
    with transaction.atomic(outer):
        with transaction.atomic(inner):
            with transaction.atomic(outer):
                task.enqueue("ann")
                transaction.set_rollback(rolled_back == "savepoint", outer)
            transaction.set_rollback(rolled_back == "inner", inner)
        assert app.jobs() == []
        transaction.set_rollback(rolled_back == "outer", outer)
    assert len(millpond_tasks.drain().done) == (rolled_back is None)


@pytest.mark.usefixtures("millpond_tasks")
def test_an_outbox_that_rejects_rows_is_found_before_another_database_commits():
    def read_only(execute, sql, *more):
        if sql.startswith("INSERT"):
            raise django.db.OperationalError("read-only")
        return execute(sql, *more)

    with (
        connections["default"].execute_wrapper(read_only),
        transaction.atomic("default"),
        transaction.atomic("other"),
        pytest.raises(InvalidConfig),
    ):
        note.enqueue("ann")


def test_the_database_that_a_request_commits_last_has_an_outbox(monkeypatch):
    for alias in ("default", "other"):
        monkeypatch.setitem(connections.settings[alias], "ATOMIC_REQUESTS", True)
    with override_settings(MILLPOND={}):
        assert outbox_aliases() == ["default", "other"]


@pytest.mark.usefixtures("millpond_tasks")
def test_whether_a_possible_duplicate_is_new_is_known_only_after_the_commit():
    handles = []
    for _ in range(2):
        with transaction.atomic():
            assert note.enqueue("plain").is_new
            unsure = [
                note_once.enqueue("ann"),
                note.using(id="chosen").enqueue("ann"),
                note.using(id="batch").enqueue_many([("ann",)]),
            ]
            for handle in unsure:
                with pytest.raises(InvalidRequest):
                    _ = handle.is_new
        handles += unsure
    assert [handle.is_new for handle in handles] == [True] * 3 + [False] * 3


@pytest.mark.parametrize("kind", ["TestCase", "TransactionTestCase"])
def test_djangos_tests_leave_no_job_in_the_real_queue_or_for_the_next_test(tmp_path, kind):
    def test(_):
        assert site.jobs() == []
        task.enqueue()
        assert len(site.jobs()) == 1

    with closing(App("site", directory=tmp_path)) as site:
        task = site.task(name="welcome")(lambda: None)
        setup_test_environment()
        try:
            for _ in range(2):
                in_test_case(test, getattr(django.test, kind))
            with override_settings(MILLPOND={"TEST_IN_MEMORY": False}):
                wanted = task.enqueue()
        finally:
            teardown_test_environment()
        assert [job.id for job in site.jobs()] == [wanted.id]
    site.tasks.clear()


@pytest.mark.usefixtures("millpond_tasks")
def test_a_cron_has_the_time_zone_of_the_project():
    assert (
        app.schedules.set("own", note.prepare("ann"), cron="@daily").timezone == settings.TIME_ZONE != "UTC"
    )
    assert app.schedules.set("named", note.prepare("ann"), cron="@daily", timezone="UTC").timezone == "UTC"
    assert Task(app, lambda: None, {"name": "nightly", "cron": "@daily"}).info.timezone == settings.TIME_ZONE

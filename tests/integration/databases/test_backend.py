"""The backend for `django.tasks`, or for the package `django-tasks` before Django 6."""

import os
import sys
from contextlib import nullcontext, suppress
from datetime import timedelta

import pytest
from asgiref.sync import async_to_sync
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.test import override_settings
from django.utils import timezone

import millpond.django
from millpond.django.framework import InvalidTask, TaskResultDoesNotExist
from millpond.tasks import InvalidArguments, JobFailed
from tests.integration.databases.project import workers
from tests.integration.databases.shop import tasks
from tests.integration.databases.shop.models import Note
from tests.integration.databases.shop.tasks import app, describe, divide, echo, succeed_at, task
from tests.support.waiting import WAIT_SECONDS, block_until

pytestmark = pytest.mark.usefixtures("database")


def finished(result):
    with suppress(JobFailed):
        app.job(result.id).result(WAIT_SECONDS)
    result.refresh()
    return result


def signals_of(result):
    """Sorted, since a worker may start before the caller has sent its signal."""
    found = Note.objects.using("other").filter(text__startswith=result.id)
    return sorted(each.text.partition(" ")[2] for each in found)


def plain():
    """A function that tests make a task of."""


@pytest.fixture(scope="class")
def worker(postgres, cluster, tmp_path_factory):
    with workers(tmp_path_factory.mktemp("worker")):
        yield


@pytest.mark.usefixtures("worker")
class TestWithAWorker:
    def test_a_result_has_the_call_as_it_was_made_and_how_it_went(self):
        before = timezone.now() - timedelta(milliseconds=1)
        result = echo.using(priority=7, queue_name="mail").enqueue((1, 2), b"two", 3, named=4, more=5)
        assert (result.status, result.attempts, result.started_at) == ("READY", 0, None)
        assert finished(result).return_value == [[1, 2], "two", [3], 4, {"more": 5}]
        assert before <= result.enqueued_at <= result.started_at <= result.finished_at <= timezone.now()
        assert (result.last_attempted_at, result.errors, result.attempts) == (result.started_at, [], 1)
        assert result.worker_ids[0]
        found = echo.get_result(result.id)
        assert found == result
        assert (found.args, found.kwargs) == ([[1, 2], "two", 3], {"named": 4, "more": 5})
        assert (found.task.priority, found.task.queue_name, found.backend) == (7, "mail", "default")
        assert signals_of(result) == [
            "task_enqueued READY",
            "task_finished SUCCESSFUL",
            "task_started RUNNING",
        ]

    def test_a_coroutine_gets_its_context_and_can_use_the_database(self):
        result = async_to_sync(describe.using(priority=-3).aenqueue)(0)
        assert finished(result).return_value == [result.id, "RUNNING", [0], -3, 0]
        assert async_to_sync(describe.aget_result)(result.id) == result
        assert "task_finished SUCCESSFUL" in signals_of(result)

    def test_a_task_has_no_time_limit_but_its_own_and_fails_at_once_after_that(self):
        assert app.tasks[echo.module_path].settings.time_limit is None
        result = finished(tasks.outlast.enqueue())
        assert (result.status, [each.exception_class for each in result.errors]) == ("FAILED", [TimeoutError])
        assert signals_of(result) == ["task_enqueued READY", "task_finished FAILED", "task_started RUNNING"]

    def test_an_exception_fails_the_task_at_once(self):
        result = finished(divide.enqueue(number=0))
        (error,) = result.errors
        assert (result.status, result.attempts, error.exception_class) == ("FAILED", 1, ZeroDivisionError)
        assert "return 1 / number" in error.traceback
        assert (result.args, result.kwargs) == ([], {"number": 0})
        assert "task_finished FAILED" in signals_of(result)

    def test_a_result_that_is_not_json_fails_the_task(self):
        assert finished(tasks.return_object.enqueue()).errors[0].exception_class is TypeError

    def test_with_retries_each_attempt_is_counted_and_only_the_last_finishes(self):
        done, failed = finished(succeed_at.enqueue(3)), finished(succeed_at.enqueue(4))
        assert (done.return_value, done.attempts, len(done.errors)) == (2, 3, 2)
        assert done.started_at < done.last_attempted_at
        assert all(done.worker_ids)
        assert (failed.status, [each.exception_class for each in failed.errors]) == ("FAILED", [KeyError] * 3)
        assert signals_of(failed)[1:] == ["task_finished FAILED", *["task_started RUNNING"] * 3]

    @pytest.mark.parametrize("called", [divide, tasks.divide_elsewhere, tasks.divide_patiently])
    def test_a_job_has_the_options_of_the_backend_that_it_was_sent_to(self, called):
        for backend, attempts in (("patient", 3), ("default", 1)):
            result = finished(called.using(backend=backend).enqueue(0))
            assert (result.status, result.attempts, result.backend) == ("FAILED", attempts, backend)
            assert signals_of(result).count("task_finished FAILED") == 1

    def test_a_running_task_says_since_when_and_where(self):
        result = tasks.wait_for_note.enqueue("go")
        block_until(lambda: result.refresh() or result.status == "RUNNING")
        assert (result.attempts, result.finished_at) == (1, None)
        assert result.enqueued_at <= result.started_at == result.last_attempted_at
        running_in = result.worker_ids
        Note.objects.create(text="go")
        assert finished(result).worker_ids == running_in

    def test_a_task_runs_in_a_process_of_the_pool(self):
        result = finished(tasks.process_and_notes.enqueue())
        process, count = result.return_value
        assert count == 0
        assert process not in (os.getpid(), int(result.worker_ids[0].rpartition("-")[2]))

    def test_a_worker_imports_a_task_that_is_in_another_module(self):
        from tests.integration.databases.shop.elsewhere import hidden  # noqa: PLC0415 - only this test knows it

        assert finished(hidden.enqueue()).return_value == "found"


@pytest.mark.usefixtures("millpond_tasks")
class TestInMemory:
    def test_a_task_waits_for_run_after(self, millpond_tasks):
        run_after = millpond_tasks.now + timedelta(hours=0.5)
        result = echo.using(run_after=run_after).enqueue(1)
        millpond_tasks.drain()
        found = echo.get_result(result.id)
        assert (found.status, found.task.run_after) == ("READY", run_after)
        millpond_tasks.advance(hours=0.5)
        assert finished(result).started_at == run_after

    def test_a_sleep_in_a_step_does_not_finish_a_task(self):
        assert [it for it in signals_of(finished(tasks.nap.enqueue())) if "finished" in it] == [
            "task_finished SUCCESSFUL"
        ]

    def test_without_time_zones_times_are_naive(self, millpond_tasks):
        with override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo"):
            run_after = timezone.make_naive(millpond_tasks.now) + timedelta(seconds=60)
            assert finished(echo.using(run_after=run_after).enqueue(1)).started_at == run_after

    def test_higher_priorities_run_first(self, millpond_tasks):
        for priority in (-100, 0, 100, -1, 1):
            echo.using(priority=priority).enqueue(priority)
        assert [job.arguments["first"] for job in millpond_tasks.drain().done] == [100, 1, 0, -1, -100]

    def test_the_options_of_the_app_are_there(self, millpond_tasks):
        first, second = tasks.remind.enqueue(7, "first"), tasks.remind.enqueue(7, "second")
        assert (second.id, second.args) == (first.id, [7, "first"])
        millpond_tasks.advance(hours=1)
        assert [job.result for job in millpond_tasks.drain().done] == ["first", "an hour has passed"]

    def test_keys_limits_and_rates_hold_across_backends(self):
        assert tasks.remind.using(backend="patient").enqueue(7, "a").id == tasks.remind.enqueue(7, "b").id

        def lane_and_slot(backend):
            job = tasks.divide_patiently.using(backend=backend).enqueue(1).id
            call = app.session.call(lambda jobs: jobs.inspect(job)).status.call
            return call.lane, app.tasks[call.task].slot_of(call)

        assert lane_and_slot("patient") == lane_and_slot("default")

    def test_jobs_of_backends_that_share_a_lock_run_in_one_lane(self, millpond_tasks):
        jobs = [tasks.divide_patiently.using(backend=it).enqueue(1).id for it in ("default", "patient")]
        assert len(millpond_tasks.drain().done) == 2
        views = [app.session.call(lambda it, job=job: it.inspect(job)) for job in jobs]
        assert len({view.status.call.lane for view in views}) == 1

    def test_a_task_stays_known_when_the_options_of_its_backend_no_longer_differ(self):
        assert app.find_task(f"{divide.module_path}@outbox") is not None

    def test_a_cancelled_task_has_failed(self):
        result = echo.enqueue(1)
        app.job(result.id).cancel()
        result.refresh()
        assert (result.status, result.errors[0].exception_class) == ("FAILED", JobFailed)

    @pytest.mark.parametrize("backend", ["default", "after_commit", "outbox"])
    def test_a_backend_can_follow_transactions(self, backend, millpond_tasks):
        results = []
        for is_rolled_back in (True, False):
            with transaction.atomic():
                results.append(echo.using(backend=backend).enqueue(is_rolled_back))
                transaction.set_rollback(is_rolled_back)
        lost, kept = results
        kept.refresh()
        assert (kept.status, signals_of(kept), signals_of(lost)) == ("READY", ["task_enqueued READY"], [])
        assert [job.id for job in millpond_tasks.drain().done] == [kept.id]
        assert finished(kept).return_value[0] is False
        with pytest.raises(TaskResultDoesNotExist):
            lost.refresh()

    @pytest.mark.parametrize("backend", ["default", "after_commit", "outbox"])
    def test_a_result_is_ready_inside_its_transaction_until_a_rollback(self, backend):
        with transaction.atomic():
            kept = echo.using(backend=backend).enqueue(1)
            with transaction.atomic():
                (lost := echo.using(backend=backend).enqueue(2)).refresh()
                transaction.set_rollback(True)
            async_to_sync(kept.arefresh)()
            assert (kept.status, lost.status) == ("READY", "READY")
            with pytest.raises(TaskResultDoesNotExist):
                lost.refresh()

    @pytest.mark.parametrize("backend", ["default", "after_commit", "outbox"])
    def test_a_duplicate_that_is_found_after_the_commit_has_the_others_result(self, backend, millpond_tasks):
        first = tasks.remind.enqueue(7, "first")
        with transaction.atomic():
            second = tasks.remind.using(backend=backend).enqueue(7, "second")
        assert [job.id for job in millpond_tasks.drain().done] == [first.id]
        second.refresh()
        assert (second.return_value, tasks.remind.get_result(second.id).id) == ("first", first.id)

    @pytest.mark.parametrize("backend", ["default", "outbox"])
    def test_only_the_jobs_of_djangos_tasks_have_results(self, backend):
        for result_id in ("unknown", "", "\0", tasks.note.enqueue("a").id):
            with pytest.raises(TaskResultDoesNotExist):
                echo.using(backend=backend).get_result(result_id)

    @pytest.mark.parametrize(
        ("args", "words"), [((), "first"), ((1, timezone.now()), "second"), ((1, b"\xff"), "second")]
    )
    def test_arguments_that_do_not_fit_are_refused_by_name(self, args, words):
        with pytest.raises(InvalidArguments, match=words):
            echo.enqueue(*args)


def test_a_job_cannot_make_a_worker_import_what_is_not_of_the_project():
    assert "tabnanny" not in sys.modules
    assert app.find_task("tabnanny.main") is None
    assert "tabnanny" not in sys.modules
    assert app.find_task(f"{__name__}.plain") is None


@pytest.mark.parametrize(
    ("package", "setting", "is_rejected"),
    [("config", {}, True), ("config", {"NAME": "config"}, False), ("bakery", {}, False)],
)
def test_a_name_that_other_projects_have_too_has_to_be_chosen(package, setting, is_rejected):
    with (
        override_settings(SETTINGS_MODULE=f"{package}.settings", MILLPOND=setting),
        pytest.raises(ImproperlyConfigured) if is_rejected else nullcontext(),
    ):
        assert millpond.django.__getattr__("app") is app


def test_wrong_options_are_refused_where_they_are_given():
    backend = echo.get_backend()
    with pytest.raises(InvalidTask, match="run_in"):
        task(run_in="space")(plain)
    with pytest.raises(ImproperlyConfigured, match="retry"):
        type(backend)("wrong", {"OPTIONS": {"retry": 1}})
    assert [each.id for each in type(backend)("wrong", {"OPTIONS": {"outbox": "none"}}).check()] == [
        "millpond.E002"
    ]
    assert checks.run_checks() == []

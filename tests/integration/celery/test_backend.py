"""Results and chords, without a worker: the tests report what tasks would."""

import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest
from billiard.einfo import ExceptionInfo
from celery import canvas, exceptions, signals
from celery.app.task import Context
from celery.worker.request import Request
from kombu.exceptions import OperationalError

from millpond.celery import _count_lost_members
from millpond.celery.address import Address
from millpond.celery.chords import Chord
from millpond.celery.session import TEMPORARY_ERRORS, session_of
from millpond.errors import ClientClosed, ClusterUnavailable, InvalidConfig
from tests.integration.celery.chord_bodies import bodies
from tests.integration.celery.project import echo, make_app, run_as_worker, seven
from tests.support.waiting import WAIT_SECONDS, block_until


@pytest.fixture
def app(url):
    with make_app(url) as made:
        yield made


def report(app, index):
    body = app.signature("body")
    app.backend.mark_as_done(
        f"id{index}", index, Context(id=f"id{index}", group="g", group_index=index, chord=body)
    )


@pytest.mark.everyday
def test_a_success_is_not_overwritten(app):
    app.backend.mark_as_started("id")
    app.backend.mark_as_done("id", 7)
    app.backend.mark_as_failure("id", ValueError("a second run"))
    assert app.AsyncResult("id").get(timeout=0) == 7
    assert pickle.loads(pickle.dumps(app.backend)).get_result("id") == 7


def test_an_error_of_millpond_reaches_the_caller_with_its_text(app):
    app.backend.mark_as_failure("id", InvalidConfig(key="colour", reason="is too loud"))
    assert "is too loud" in str(app.AsyncResult("id").result)


def test_a_result_expires(url):
    with make_app(url, result_expires=0.05) as app:
        app.backend.mark_as_done("id", 7)
        block_until(lambda: app.backend.get_state("id") == "PENDING")


def test_a_wait_ends_at_its_timeout(app):
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("id").get(timeout=0.05)


def test_a_repeated_member_starts_the_body_neither_early_nor_again(app):
    app.backend.set_chord_size("g", 3)
    for index in (2, 0, 2, 0):
        report(app, index)
    assert bodies(app) == []
    for index in (1, 2, 1):
        report(app, index)
    assert bodies(app) == [[0, 1, 2]]


def test_the_size_of_a_nested_group_does_not_start_the_body_early(app):
    inner = app.GroupResult("inner", [app.AsyncResult("id0"), app.AsyncResult("id1")])
    app.backend.apply_chord(("g", [inner, app.AsyncResult("id2")]), None)
    app.backend.set_chord_size("g", 2)  # from the worker that sends the nested group
    report(app, 0)
    report(app, 1)
    app.backend.set_chord_size("g", 3)  # from the caller, before it sends the last member
    report(app, 2)
    assert bodies(app) == [[[0, 1], 2]]


def test_a_smaller_chord_can_reuse_the_id_of_one_whose_tasks_were_purged(app):
    for size in (3, 2):
        app.backend.apply_chord(("g", [app.AsyncResult(f"id{index}") for index in range(size)]), None)
        app.backend.set_chord_size("g", size)
    report(app, 0)
    report(app, 1)
    assert bodies(app) == [[0, 1]]


def test_a_caller_gets_the_exception_of_a_member_that_fails_while_it_waits(app, monkeypatch):
    backend, wait_for = app.backend, app.backend.wait_for

    def fail_and_wait(*args, **options):
        backend.mark_as_failure("member", ValueError("no ink"))
        backend.mark_as_failure("body", exceptions.ChordError("a member has failed"))
        return wait_for(*args, **options)

    monkeypatch.setattr(backend, "wait_for", fail_and_wait)
    with pytest.raises(ValueError, match="no ink"):
        app.AsyncResult("body", parent=app.AsyncResult("member")).get(timeout=0)


def test_members_that_end_at_once_start_the_body_once(app):
    app.backend.set_chord_size("g", 19)
    app.backend.add_to_chord("g", None)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda index: report(app, index), range(20)))
    assert bodies(app) == [list(range(20))]


def test_a_chord_that_follows_a_task_outlasts_the_timeouts_of_other_callers(url, app):
    with make_app(url) as hasty:
        hasty.conf.result_backend = f"{url}?timeout=1e-9"  # as if the cluster were away for longer

        @hasty.task(shared=False, ignore_result=True)
        def first():
            return 7

        header = [hasty.signature("a"), hasty.signature("b")]
        successor = canvas.chord(header, hasty.signature("body"), app=hasty)
        run_as_worker(first, chain=[successor], ignore_result=True)
    assert bodies(app) == [7, 7]


@pytest.mark.parametrize("kind", ["task", "chord"])
@pytest.mark.parametrize("through", ["apply", "thread"])
def test_what_a_task_sends_indirectly_outlasts_the_timeouts_of_other_callers(url, app, through, kind):
    # As if the cluster were away for longer, from before the first connection.
    with make_app(f"{url}?timeout=1e-9", broker_connection_timeout=1e-9, task_publish_retry=False) as hasty:

        def send():
            mail = hasty.signature("mail", [7])
            (mail if kind == "task" else canvas.chord([mail], hasty.signature("body"), app=hasty)).delay()

        @hasty.task(shared=False)
        def outer():
            if through == "apply":
                hasty.task(send, shared=False).apply(throw=True)
            else:
                with ThreadPoolExecutor(1) as threads:
                    threads.submit(send).result()

        assert run_as_worker(outer).retval is None
        assert bodies(app) == [7]
        with pytest.raises((OperationalError, *TEMPORARY_ERRORS)):  # no worker runs this one
            outer.apply(throw=True)


def test_the_look_for_an_earlier_success_outlasts_the_timeouts_of_other_callers(url, app):
    with make_app(f"{url}?timeout=1e-9", worker_deduplicate_successful_tasks=True) as hasty:
        run_as_worker(hasty.tasks[seven.name], delivery_info={"redelivered": True})
    assert app.backend.get_result("id") == 7


def test_a_frozen_chord_runs_again(app):
    for _ in range(2):
        app.backend.apply_chord(("g", []), None)
        app.backend.set_chord_size("g", 2)
        report(app, 0)
        assert bodies(app) == []
        report(app, 1)
        assert bodies(app) == [[0, 1]]


def test_a_member_that_dies_before_it_starts_the_body_does_so_when_it_comes_again(url):
    def check(table):
        chord = Chord(table, b"chord", 600)
        chord.set_size(2)
        assert chord.join("a", 0, b"A") is None
        assert chord.join("b", 1, b"B") == [b"A", b"B"]
        assert chord.join("a", 0, b"A") is None
        assert chord.join("b", 1, b"B") == [b"A", b"B"]

    session_of(Address.parse(url, WAIT_SECONDS)).with_table("results", check)


@pytest.mark.skipif(not hasattr(Request, "_success_was_stored"), reason="this Celery runs the member again")
def test_a_lost_member_that_cannot_be_counted_is_requeued(app, monkeypatch):
    def give_up(*_):
        raise ClusterUnavailable(tried={})

    monkeypatch.setattr(Request, "_success_was_stored", Request._success_was_stored)  # to restore it
    _count_lost_members()
    monkeypatch.setattr(app.backend, "on_chord_part_return", give_up)
    sent = app.send_task(echo.name, [7], group_id="g", chord=app.signature("body"))
    app.backend.mark_as_done(sent.id, 7)
    with app.connection() as connection:
        message = connection.default_channel.basic_get("celery")
        request = Request(message, app=app, on_reject=message.reject_log_error)
        try:
            raise exceptions.WorkerLostError
        except exceptions.WorkerLostError:
            with pytest.raises(ClusterUnavailable):
                request.on_failure(ExceptionInfo())
        assert block_until(lambda: bodies(app)) == [7]
        assert message.acknowledged


def test_a_child_of_the_pool_closes_its_client_before_it_ends(url):
    session = session_of(Address.parse(url, WAIT_SECONDS))
    signals.worker_process_shutdown.send(sender=None, pid=0, exitcode=0)
    with pytest.raises(ClientClosed):
        session.client.admin.list_topics()

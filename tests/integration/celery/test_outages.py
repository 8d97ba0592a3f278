"""Senders and real workers while their broker is paused, so that nobody knows what it has got."""

import re
import warnings
from contextlib import contextmanager

import pytest
from celery import Celery, chord, version_info
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from kombu.exceptions import OperationalError

from millpond.celery import _outages, disconnect, queues
from millpond.celery._outages import OUTAGE_SECONDS, retry_seconds
from millpond.celery.address import Address
from millpond.tasks.app import TIMEOUT_SECONDS
from tests.integration.celery.calls import result, task
from tests.integration.celery.project import make_app, run_as_worker, seven
from tests.support.awake import awake
from tests.support.waiting import WAIT_SECONDS, block_until

pytestmark = pytest.mark.proofs

KINDS = ("chain", "callback", "chord", "retry")
LIMIT_SECONDS = 6


@pytest.fixture(scope="module", autouse=True)
def _disconnected_first(cluster):
    yield
    disconnect()


@pytest.fixture
def url(cluster, name):
    return f"millpond://{cluster.bootstrap}/{name}"


@contextmanager
def paused(cluster):
    cluster.pause(0)
    try:
        yield
    finally:
        cluster.resume(0)


def sent(app, **options):
    try:
        return app.send_task("mail", **options)
    except OperationalError:  # of a busy machine
        return None


def test_a_sender_waits_as_long_as_one_of_millpond_tasks():
    with Celery(broker="millpond://", backend="millpond://", set_as_current=False) as app:
        assert app.connection().transport.address.timeout == TIMEOUT_SECONDS
    assert Address.parse("millpond://", 20).timeout == 20
    assert Address.parse("millpond://?timeout=2", 20).timeout == 2


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({}, 1),
        ({"retry_policy": {"max_retries": 5, "interval_step": 2, "interval_max": 5}}, 16),
        ({"retry_policy": {"max_retries": None}}, OUTAGE_SECONDS),
        ({"retry_policy": {"max_retries": 10**12}}, OUTAGE_SECONDS),
        ({"retry_policy": {"max_retries": None}, "retry": False}, 0),
    ],
)
def test_a_retry_policy_lasts_as_long_as_its_pauses(options, seconds):
    assert retry_seconds(Celery(set_as_current=False).conf, options) == seconds


def pause_at_sends(cluster, monkeypatch):
    """Let each send meet an outage, and return the list that notes them."""
    send, sends = queues.send, []

    def send_in_outage(*args, **more):
        sends.append(args)
        with paused(cluster):
            send(*args, **more)

    monkeypatch.setattr(queues, "send", send_in_outage)
    return sends


@pytest.mark.parametrize(("options", "seconds"), [({}, 1), ({"retry_policy": {"max_retries": 5}}, 2)])
def test_a_send_whose_outcome_is_unknown_is_not_repeated(cluster, url, monkeypatch, options, seconds):
    with make_app(f"{url}?timeout=1") as app:
        block_until(lambda: sent(app, **options))
        sends = pause_at_sends(cluster, monkeypatch)
        with pytest.raises(OperationalError, match=f"within {seconds} s"):
            app.send_task("mail", **options)
        assert len(sends) == 1
        monkeypatch.undo()
        block_until(lambda: sent(app, **options))


def test_a_task_without_acks_late_sends_its_callback_once_and_then_fails(cluster, url, monkeypatch):
    monkeypatch.setattr(_outages, "LAST_CHANCE_SECONDS", 2)
    with make_app(f"{url}?timeout=1", task_acks_late=False, result_backend="cache+memory://") as app:
        first, callbacks = app.tasks[seven.name], [app.signature("mail")]
        with warnings.catch_warnings(action="ignore"):  # early releases of Celery warn of such a failure
            block_until(lambda: run_as_worker(first, callbacks=callbacks).info is None)
            sends = pause_at_sends(cluster, monkeypatch)
            failure = run_as_worker(first, callbacks=callbacks).info
    assert len(sends) == 1
    assert (failure.state, type(failure.retval)) == ("FAILURE", OperationalError)
    assert "within 2 s" in str(failure.retval)


@pytest.mark.parametrize("options", [{"queue": "new", "ignore_result": True}, {}], ids=["tasks", "results"])
def test_a_sender_gives_up_declaring_a_queue(cluster, url, options):
    with make_app(f"{url}?timeout=1", result_backend="rpc://") as app:
        block_until(lambda: sent(app, ignore_result=True))
        with paused(cluster), pytest.raises(OperationalError):
            app.send_task("mail", **options)


def begin_all_kinds(app, directory, **limits):
    """Start a task for each kind of next step, and return the results of those steps."""
    result(chord([task(app, "echo", 1)], task(app, "echo"), app=app))
    warm = [task(app, "report_and_wait_for", str(directory / "warm")).delay() for _ in KINDS]
    block_until(lambda: all(each.state == "WAITING" for each in warm))
    first = {kind: task(app, "end_in_outage", str(directory), kind, **limits) for kind in KINDS}
    then = {kind: task(app, "echo", kind, immutable=True) for kind in KINDS}
    callback = then["callback"].freeze()
    first["callback"].apply_async(link=then["callback"])
    results = [
        (first["chain"] | then["chain"]).delay(),
        callback,
        chord([first["chord"]], then["chord"], app=app).delay(),
        (first["retry"] | then["retry"]).delay(),
    ]
    (directory / "warm").touch()  # only now, so that no time limit runs while the others are sent
    block_until(lambda: len(list(directory.glob("began-*"))) == len(KINDS))
    return results


@pytest.mark.parametrize(
    ("pool", "limit"),
    [
        ("--pool=prefork", "time_limit"),
        ("--pool=gevent", "time_limit"),
        ("--pool-start-method=spawn" if version_info >= (5, 7) else "--pool=prefork", "soft_time_limit"),
    ],
)
def test_next_steps_run_after_an_outage_that_outlasts_the_time_limit(
    with_worker, cluster, url, tmp_path, *, pool, limit
):
    log = tmp_path / "log"
    flags = pool, "--concurrency=4", "--without-mingle", "--without-heartbeat", f"--logfile={log}"
    with with_worker(*flags, url=url) as app:
        results = begin_all_kinds(app, tmp_path, **{limit: LIMIT_SECONDS})
        with paused(cluster):
            (tmp_path / "away").touch()
            end = awake() + LIMIT_SECONDS + 0.5
            block_until(lambda: awake() > end)
        assert tuple(each.get(timeout=WAIT_SECONDS) for each in results) == KINDS
        assert "time limit" not in log.read_text()
        with pytest.raises(TimeLimitExceeded if limit == "time_limit" else SoftTimeLimitExceeded):
            result(task(app, "report_and_wait_for", str(tmp_path / "never"), **{limit: 0.3}))


def abandoned(log):
    """Count the tasks that have given up in the outage. On a busy machine, others can do so before it."""
    return len(re.findall(r"end_in_outage\S+ will run again", log.read_text()))


def test_a_task_runs_again_after_an_outage_that_outlasts_its_wait(with_worker, cluster, url, tmp_path):
    log = tmp_path / "log"
    flags = "--concurrency=4", "--without-mingle", "--without-heartbeat", f"--logfile={log}"
    with with_worker(*flags, url=f"{url}?timeout=3", outage_seconds=3), make_app(url) as app:
        results = begin_all_kinds(app, tmp_path)
        with paused(cluster):
            (tmp_path / "away").touch()
            block_until(lambda: abandoned(log) >= len(KINDS))
            for path in tmp_path.glob("began-*"):
                path.unlink()
        assert tuple(each.get(timeout=WAIT_SECONDS) for each in results) == KINDS
        block_until(lambda: len(list(tmp_path.glob("began-*"))) == len(KINDS))


def test_a_member_that_is_skipped_for_its_stored_success_is_counted(with_worker, cluster, url, tmp_path):
    log, began = tmp_path / "log", tmp_path / "began-stored"
    flags = "--concurrency=1", "--without-mingle", "--without-heartbeat", f"--logfile={log}"
    settings = {"outage_seconds": 3, "worker_deduplicate_successful_tasks": True}
    with with_worker(*flags, url=f"{url}?timeout=3", **settings), make_app(url) as app:
        header = [task(app, "echo", 1), task(app, "end_in_outage", str(tmp_path), "stored")]
        body = chord(header, task(app, "echo"), app=app).delay()
        block_until(began.exists)
        began.unlink()
        app.backend.store_result(
            body.parent[1].id, "stored", "SUCCESS"
        )  # an outage can begin right after this
        with paused(cluster):
            (tmp_path / "away").touch()
            block_until(lambda: abandoned(log))
        assert body.get(timeout=WAIT_SECONDS) == [1, "stored"]
    assert not began.exists()

"""Real workers of Celery run an ordinary project, with millpond as their broker and their backend."""

import threading
from datetime import UTC, datetime

import pytest
from celery import chain, chord, group
from celery.exceptions import ChordError, TaskRevokedError, TimeLimitExceeded
from kombu.exceptions import EncodeError

from millpond.wire.jobs import is_follow_up
from tests.integration.celery import project
from tests.integration.celery.calls import ask, queue_of, result, task
from tests.support.waiting import WAIT_SECONDS, block_until


@pytest.fixture(scope="module")
def app(with_worker):
    """An app with a prefork worker, whose children are replaced all the time."""
    with with_worker("--autoscale=2,1", "--max-tasks-per-child=5", "--task-events") as made:
        assert result(task(made, "add", 1, 2)) == 3
        yield made


@pytest.mark.parametrize("pool", ["solo", "threads"])
def test_a_pool_without_processes_runs_tasks_and_acknowledges_them_all(with_worker, admin, pool):
    with with_worker(f"--pool={pool}", "--concurrency=3", "--without-mingle") as app:
        header = [task(app, "add", number, number) for number in range(30)]
        assert result(chord(header, task(app, "total"), app=app)) == 870
        inner = chain(task(app, "echo", 1), group([task(app, "add", 1), task(app, "add", 2)], app=app))
        assert result(chord([task(app, "echo", 0), inner], task(app, "echo"), app=app)) == [0, [2, 3]]
        assert list(ask(app).ping().values()) == [{"ok": "pong"}]
        block_until(lambda: not admin.describe_queue(*queue_of(app)).leased)  # a result precedes its ack
    queue = admin.describe_queue(*queue_of(app))
    assert (queue.ready, queue.leased, queue.waiting, queue.dead) == (0, 0, 0, 0)


def test_beat_sends_from_its_own_child_of_a_worker(with_worker, tmp_path):
    with with_worker("--pool=solo", "--without-mingle", "--beat", f"--schedule={tmp_path}/beat") as app:
        assert app.AsyncResult("tick").get(timeout=WAIT_SECONDS) == "tick"


@pytest.mark.gate
def test_chains_groups_and_nested_chords_keep_their_order_and_shape(app):
    assert result(chain(task(app, "add", 1, 2), task(app, "add", 10), task(app, "add", 100))) == 113
    assert result(group([task(app, "echo", number) for number in range(12)], app=app)) == list(range(12))
    inner = chain(task(app, "echo", 1), group([task(app, "add", 1), task(app, "add", 2)], app=app))
    assert result(chord([task(app, "echo", 0), inner], task(app, "echo"), app=app)) == [0, [2, 3]]


def test_only_what_a_worker_sends_may_use_the_reserve_of_a_disk(app):
    assert result(chain(task(app, "echo", "by the caller"), task(app, "echo"))) == "by the caller"
    with app.connection_for_write() as connection:
        client = connection.default_channel._session.client
        with client.consumer(queue_of(app)[0], start="beginning", stop="end") as consumer:
            values = [record.value for record in consumer if b"by the caller" in record.value]
    assert sorted(map(is_follow_up, values)) == [False, True]


def test_a_failure_reaches_the_caller_and_the_body_of_its_chord(app):
    with pytest.raises(ValueError, match="no paper"):
        result(task(app, "fail", "no paper"))
    header = [task(app, "echo", 1), task(app, "fail", "no ink")]
    body = chord(header, task(app, "total"), app=app).delay()
    assert isinstance(body.get(timeout=WAIT_SECONDS, propagate=False), ChordError)
    assert "no ink" in str(body.result)


def test_a_result_that_is_too_large_is_a_failure(app):
    with pytest.raises(EncodeError):
        result(task(app, "too_large"))


def test_arguments_that_are_too_large_fail_the_call_or_the_task_before_them(app):
    with pytest.raises(EncodeError, match="bytes"):
        task(app, "echo", "x" * 2_000_000).delay()
    with pytest.raises(EncodeError, match="bytes"):
        result(task(app, "too_large") | task(app, "echo"))


def test_a_task_retries_from_its_child(app):
    assert result(task(app, "succeed_at_third_attempt")) == 2


def test_a_countdown_waits_in_the_broker_until_it_is_purged(app, admin):
    block_until(lambda: not admin.list_scheduled(queue_of(app)[0]))  # the retries of other tests
    later = task(app, "echo", 1, countdown=3600).delay()
    (scheduled,) = admin.list_scheduled(queue_of(app)[0])
    assert scheduled.key == later.id.encode()
    assert scheduled.at > datetime.now(UTC)
    assert app.control.purge() == 1
    assert admin.list_scheduled(queue_of(app)[0]) == []


def test_an_expired_task_is_revoked(app):
    with pytest.raises(TaskRevokedError):
        result(task(app, "echo", 1, expires=0.001, countdown=0.05))


def test_tasks_find_odd_names_topic_exchanges_priorities_and_broadcasts(app):
    assert result(task(app, "echo", 1, queue=project.ODD_QUEUE)) == 1
    assert result(task(app, "echo", 2, exchange="news", routing_key="feed.sport.rowing")) == 2
    assert result(task(app, "echo", 3, priority=9)) == 3
    assert result(task(app, "echo", 4, exchange="everybody", routing_key="all")) == 4


def test_a_caller_sees_the_states_of_a_task_while_it_waits(app, tmp_path):
    seen = []

    def note(meta):
        seen.append(meta["status"])
        (tmp_path / "go").touch()

    waiting = task(app, "report_and_wait_for", str(tmp_path / "go")).delay()
    assert waiting.get(timeout=WAIT_SECONDS, on_message=note) == "seen"
    assert seen == ["WAITING", "SUCCESS"]


def test_a_running_task_is_inspected_and_terminated(app, tmp_path):
    running = task(app, "report_and_wait_for", str(tmp_path / "never")).delay()
    block_until(lambda: running.id in [each["id"] for tasks in ask(app).active().values() for each in tasks])
    running.revoke(terminate=True, signal="KILL")
    with pytest.raises(TaskRevokedError):
        running.get(timeout=WAIT_SECONDS)


@pytest.mark.proofs
def test_a_child_that_replaces_one_killed_at_its_time_limit_stores_results(app):
    with pytest.raises(TimeLimitExceeded):
        result(task(app, "hang"))
    assert result(group([task(app, "echo", number) for number in range(4)], app=app)) == [0, 1, 2, 3]


@pytest.mark.proofs
def test_a_task_that_calls_the_cluster_all_the_time_meets_its_time_limit(app):
    with pytest.raises(TimeLimitExceeded):
        result(task(app, "report_for_ever"))


def test_a_monitor_gets_the_events_of_tasks(app):
    succeeded, is_ready = [], threading.Event()
    with app.connection() as connection:
        receiver = app.events.Receiver(
            connection, {"task-succeeded": lambda it: succeeded.append(it["uuid"])}
        )
        receiver.on_consume_ready = lambda *_, **__: is_ready.set()
        monitor = threading.Thread(target=receiver.capture)
        monitor.start()
        try:
            assert is_ready.wait(WAIT_SECONDS)
            sent = task(app, "echo", 1).delay()
            block_until(lambda: sent.id in succeeded)
        finally:
            receiver.should_stop = True
            monitor.join()


def dead_reason(app, admin, key):
    letters = admin.peek(*queue_of(app), state="dead")
    return next((each.reason for each in letters if each.record.key == key.encode()), None)


@pytest.mark.parametrize(
    ("body", "headers", "content_type"),
    [
        ("{not json", {}, "application/json"),
        ("[1]", {}, "application/json"),
        ("[[1], {}, {}]", {"compression": "application/x-gzip"}, "application/json"),
        (b"\x80\x04N.", {}, "application/x-python-serialize"),
    ],
)
def test_what_celery_cannot_decode_becomes_a_dead_letter(app, admin, name, *, body, headers, content_type):
    with app.producer_or_acquire() as producer:
        headers = {"task": f"{project.__name__}.echo", "id": name, **headers}
        producer.publish(body, routing_key="celery", exchange="", headers=headers, content_type=content_type)
    assert "cannot be decoded" in block_until(lambda: dead_reason(app, admin, name))
    assert result(task(app, "echo", 1)) == 1


def test_a_record_that_is_no_message_becomes_a_dead_letter(app, admin, millpond_cluster, name):
    with millpond_cluster.sync_client() as client, client.producer() as producer:
        producer.send(queue_of(app)[0], b"\xff", key=name.encode())
    assert "cannot be decoded" in block_until(lambda: dead_reason(app, admin, name))


@pytest.mark.proofs
def test_a_task_that_kills_its_process_ends_as_a_dead_letter(app, admin):
    admin.alter_queue(*queue_of(app), retries=[0])
    killer = task(app, "kill_own_process").delay()
    assert "requeued" in block_until(lambda: dead_reason(app, admin, killer.id))
    assert admin.find_message(*queue_of(app), key=killer.id.encode()).attempts == 2


@pytest.mark.proofs
def test_a_member_that_dies_between_its_result_and_its_count_starts_the_body(app):
    header = [task(app, "echo", 1), task(app, "store_success_and_die", 2)]
    assert result(chord(header, task(app, "echo"), app=app)) == [1, 2]

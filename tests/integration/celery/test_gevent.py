"""A real worker with Celery's pool of greenlets."""

from celery import chord

from tests.integration.celery.calls import ask, queue_of, result, task
from tests.support.waiting import WAIT_SECONDS, block_until


def test_greenlets_run_side_by_side_send_further_tasks_and_acknowledge_all(with_worker, admin, tmp_path):
    with with_worker("--pool=gevent", "--concurrency=30", "--without-mingle", "--task-events") as app:
        waiting = [task(app, "report_and_wait_for", str(tmp_path / "go")).delay() for _ in range(20)]
        block_until(lambda: all(each.state == "WAITING" for each in waiting))
        header = [task(app, "add", number, number) for number in range(30)]
        assert result(chord(header, task(app, "total"), app=app)) == 870
        assert result(task(app, "succeed_at_third_attempt")) == 2
        assert list(ask(app).ping().values()) == [{"ok": "pong"}]
        (tmp_path / "go").touch()
        assert [each.get(timeout=WAIT_SECONDS) for each in waiting] == ["seen"] * 20
        # Celery acknowledges at the next turn of its loop, and its early releases take none when they stop.
        block_until(lambda: not admin.describe_queue(*queue_of(app)).leased)
    queue = admin.describe_queue(*queue_of(app))
    assert (queue.ready, queue.leased, queue.waiting, queue.dead) == (0, 0, 0, 0)

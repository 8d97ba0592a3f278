"""Celery's workers start and work on a disk that is down to its reserve (rule 73)."""

import shutil

import pytest
from kombu.exceptions import OperationalError

from millpond.celery import disconnect, queues
from millpond.testing import LocalCluster
from tests.integration.celery.calls import ask, result, task
from tests.integration.celery.project import make_app


@pytest.mark.proofs
def test_a_first_worker_starts_answers_and_sends_results_of_rpc(with_worker, tmp_path, monkeypatch):
    reserve_bytes = shutil.disk_usage(tmp_path).free * 4 // 3
    with LocalCluster(data_dir=tmp_path, config={"limits.reserve_bytes": reserve_bytes}) as cluster:
        url = f"millpond://{cluster.bootstrap}"
        flags = "--pool=solo", "--task-events"
        try:
            with with_worker(*flags, url=url, result_backend="rpc://", worker_direct=True) as app:
                with make_app(f"{url}?timeout=2") as hasty, pytest.raises(OperationalError, match="no space"):
                    task(hasty, "add", 1, 2).delay()
                monkeypatch.setattr(queues, "is_sent_by_task", lambda: True)  # in place of a backlog
                assert result(task(app, "add", 1, 2)) == 3
                assert list(ask(app).ping().values()) == [{"ok": "pong"}]
        finally:
            disconnect()

"""Apps and real workers on the cluster that the tests of a file share. Each has a namespace of its own."""

import json
import os
import signal
import subprocess
import sys
import uuid
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module", autouse=True)
def _disconnected(millpond_cluster):
    yield
    import millpond.celery  # noqa: PLC0415 - a Python without Celery also loads this file

    millpond.celery.disconnect()


@pytest.fixture(autouse=True)
def _patient_gets(monkeypatch):
    """A busy machine can take longer to hand out a message than `basic_get` waits."""
    monkeypatch.setattr("millpond.celery.queues.RECEIVE_SECONDS", 20.0)


@pytest.fixture(scope="module")
def admin(millpond_cluster):
    with millpond_cluster.sync_client() as client:
        yield client.admin


@pytest.fixture
def url(millpond_cluster, name):
    return f"millpond://{millpond_cluster.bootstrap}/{name}"


@pytest.fixture(scope="module")
def with_worker(millpond_cluster):
    """Returns a context manager that runs `celery worker` with some flags, and gives an app for it."""
    from tests.integration.celery.project import make_app  # noqa: PLC0415 - as above

    @contextmanager
    def running(*flags, url=None, is_killed=False, **settings):
        url = url or f"millpond://{millpond_cluster.bootstrap}/t{uuid.uuid4().hex[:10]}"
        worker = subprocess.Popen(
            [sys.executable, "-m", "celery", "--app", "tests.integration.celery.project", "worker", *flags],
            cwd=ROOT,
            env=os.environ | {"CELERY_TEST_URL": url, "CELERY_TEST_SETTINGS": json.dumps(settings)},
            start_new_session=True,
        )
        try:
            with make_app(url, **settings) as app:
                yield app
            if not is_killed:
                worker.terminate()
                assert worker.wait(90) == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()

    return running

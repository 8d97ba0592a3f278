"""A real prefork worker of Celery, while its children, the worker itself and brokers are killed."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from millpond.testing import LocalCluster
from tests.support.waiting import WAIT_SECONDS, block_until

pytestmark = pytest.mark.proofs

TASKS = 16
CHILDREN = 2
WORKER = f"-m celery --app held_tasks worker --pool prefork --concurrency {CHILDREN} --without-mingle"


@contextmanager
def worker(**where):
    with subprocess.Popen([sys.executable, *WORKER.split()], process_group=0, **where) as started:
        try:
            yield started
        finally:
            with suppress(ProcessLookupError):
                os.killpg(started.pid, signal.SIGKILL)


def kill_leader(cluster):
    """Kill the broker that leads the queue, and return its index."""
    (leader,) = block_until(lambda: {cluster.leader("celery.queue-celery", timeout=WAIT_SECONDS)} - {None})
    cluster.kill(leader)
    return leader


@pytest.mark.timeout(360)  # it starts over a dozen processes in turn, and each wait has its own deadline
def test_no_task_with_acks_late_is_lost_when_children_workers_and_brokers_are_killed(tmp_path):
    def holding(beside=frozenset()):
        """The ids of the processes that have begun a task."""
        return {int(path.name.split("-")[2]) for path in tmp_path.glob("began-*")} - beside

    def unfinished():
        return {number for number in range(TASKS) if not (tmp_path / f"finished-{number}").exists()}

    with LocalCluster(3) as cluster:
        more = {"MILLPOND_BOOTSTRAP": cluster.bootstrap, "PYTHONPATH": str(Path(__file__).parent)}
        where = {"cwd": tmp_path, "env": os.environ | more}
        with worker(**where) as first:
            send = [sys.executable, "-m", "held_tasks", str(TASKS)]
            subprocess.run(send, check=True, timeout=WAIT_SECONDS, **where)
            block_until(lambda: len(holding()) == CHILDREN)
            os.kill(min(holding()), signal.SIGKILL)
            block_until(lambda: len(holding()) > CHILDREN)  # forked from a worker with an open client
            killed = kill_leader(cluster)
            first.kill()
        dead = holding()
        with worker(**where):
            cluster.restart(killed)
            block_until(lambda: holding(beside=dead))
            assert len(unfinished()) == TASKS
            (tmp_path / "go").touch()
            block_until(lambda: len(unfinished()) < TASKS or len(holding(beside=dead)) > CHILDREN)
            kill_leader(cluster)
            block_until(lambda: not unfinished())
        assert len(holding(beside=dead)) > CHILDREN, "children were replaced after their tasks"

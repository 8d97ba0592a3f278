"""`gunicorn -k gevent` sends to a broker with TLS, and a call blocks only its own request."""

import os
import signal
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from millpond.celery.address import Address
from millpond.tasks import App
from millpond.testing import LocalCluster
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until

pytestmark = pytest.mark.proofs


@pytest.fixture(scope="module")
def encrypted():
    with LocalCluster(secure=True) as made, pytest.MonkeyPatch.context() as patch:
        patch.setenv("MILLPOND_BOOTSTRAP", made.bootstrap.replace("127.0.0.1", "localhost"))
        patch.setenv("MILLPOND_CA", str(made.ca))
        yield made


@pytest.fixture(params=["", "--preload", "--preload --env=PATCH_FIRST=1"])
def ask(request, encrypted, name, tmp_path):
    """Calls a function of the site, which has one process."""
    log = tmp_path / "log"
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as output:
        port, descriptor = listener.getsockname()[1], listener.fileno()
        flags = ["--worker-class=gevent", f"--bind=fd://{descriptor}", "--timeout=0", *request.param.split()]
        server = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *flags, "web:site"],
            cwd=Path(__file__).parent,
            env=os.environ | {"NAME": name, "HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)},
            stderr=output,
            pass_fds=[descriptor],
            process_group=0,
        )

    def ask(function):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{function}", timeout=WAIT_SECONDS) as answer:
            return answer.read().decode()

    try:
        yield ask
        server.terminate()
        assert server.wait(WAIT_SECONDS) == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
        print(log.read_text())
    assert "Traceback" not in log.read_text()


def test_requests_send_and_query_while_others_wait_for_results(ask, encrypted, name):
    app = App(name, timeout=WAIT_SECONDS)
    app.task(name="double")(lambda number: 2 * number)
    with closing(app), encrypted.sync_client() as client, ThreadPoolExecutor(12) as threads:
        client.admin.create_topic(name, partitions=1)
        results = threads.map(ask, ["wait"] * 8)
        try:
            block_until(lambda: ask("waiting") == "8")
            assert list(threads.map(ask, ["send"] * 4)) == ["1"] * 4
            assert (ask("beside_a_callback"), ask("in_own_loop"), ask("give_up")) == (
                "True",
                "True",
                "cancelled",
            )
        finally:
            with working(app):
                assert list(results) == ["42"] * 8
        for topic in (name, Address.parse(f"millpond:///{name}").queue_topic("celery")):
            with client.consumer(topic, stop="end") as records:
                assert len(list(records)) == 4

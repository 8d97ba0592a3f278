"""The page "Web applications": its files are written as they stand there, and its commands run."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from millpond._local.ports import free_ports
from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import localhost

PAGE = Path(__file__).parents[3] / "docs/streams/web.md"
BLOCKS = [
    body for _, body in re.findall(r"^```(\w*)\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
]
FILES = {named[1]: body for body in BLOCKS if (named := re.match(r"# (\w+\.py)\n", body))}
COMMANDS = {body.split()[0]: body for body in BLOCKS if body not in FILES.values()}
SECONDS_MAX = 60


class Site:
    """A directory with the files of the page, and a cluster for them."""

    def __init__(self, directory, cluster):
        self.directory, self.cluster = directory, cluster
        self.environment = os.environ | {
            "MILLPOND_BOOTSTRAP": localhost(cluster),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(directory),
        }
        for name, body in FILES.items():
            (directory / name).write_text(body)

    def run(self, first_word):
        """A command of the page, to its end."""
        subprocess.run(
            ["bash", "-ec", COMMANDS[first_word]],
            cwd=self.directory,
            env=self.environment,
            check=True,
            timeout=SECONDS_MAX,
        )

    @contextmanager
    def running(self, first_word, app=None):
        """A server or a program of the page inside the block; its address."""
        address = f"127.0.0.1:{free_ports(1)[0]}"
        command = COMMANDS.get(first_word, f"python {first_word}")
        command = command.replace("8000", address.rpartition(":")[2])
        if app is not None:
            command = re.sub(r"\w+:app", f"{app}:app", command)
        log = self.directory / f"{first_word}.log"
        with log.open("wb") as output:
            server = subprocess.Popen(
                ["bash", "-ec", command],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        try:
            yield address
        except BaseException:  # whatever failed, the log tells why; re-raised
            sys.stdout.write(log.read_text(errors="replace"))
            raise
        finally:
            os.killpg(server.pid, signal.SIGKILL)
            server.wait()

    def receives(self, topic, *wanted):
        """Whether these keys and values are in a topic, or come soon."""
        missing = set(wanted)
        with self.cluster.sync_client() as client, client.consumer(topic) as consumer:
            while missing and (records := consumer.poll(timeout=SECONDS_MAX)):
                missing -= {(record.key, record.value) for record in records}
        return not missing


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with LocalCluster() as cluster:
        site = Site(tmp_path_factory.mktemp("site"), cluster)
        site.run("millpond")
        yield site


def status(address, path, method, body):
    """How a request is answered, once the server listens, and after how many seconds it may be repeated."""
    request = urllib.request.Request(f"http://{address}{path}", body, method=method)
    until = time.monotonic() + SECONDS_MAX
    while True:
        try:
            with urllib.request.urlopen(request, timeout=SECONDS_MAX) as answer:
                return answer.status, None
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.headers["Retry-After"]
        except urllib.error.URLError:
            assert time.monotonic() < until, f"nothing listens on {address}"
            time.sleep(0.05)


def taken(*request):
    """Whether a request is answered with 201, repeated as its caller would while the answer is 503."""
    until = time.monotonic() + SECONDS_MAX
    while (answer := status(*request))[0] == 503 and time.monotonic() < until:
        pass
    return answer[0] == 201


def test_a_fastapi_application_sends_with_the_producer_of_its_lifespan(site):
    with site.running("uvicorn", app="api") as address:
        assert status(address, "/clicks?page=home", "POST", b"") == (201, None)
    assert site.receives("clicks", (None, b"home"))


def test_requests_are_taken_refused_while_the_cluster_is_away_and_taken_again(site):
    with site.running("gunicorn") as shop, site.running("uvicorn") as clicks, ThreadPoolExecutor() as threads:

        def ask(how, number):
            order = threads.submit(how, shop, f"/{number}", "PUT", b"an order")
            click = threads.submit(how, clicks, "/clicks", "POST", b"click %d" % number)
            return order.result(), click.result()

        assert ask(taken, 1) == (True, True)
        site.cluster.kill(0)
        assert ask(status, 2) == ((503, "5"), (503, "5"))
        site.cluster.restart(0)
        assert ask(taken, 3) == (True, True)
        assert status(clicks, "/clicks", "POST", bytes(2 << 20)) == (500, None), "too large, however often"
    assert site.receives("orders", (b"1", b"an order"), (b"3", b"an order"))
    assert site.receives("clicks", (None, b"click 1"), (None, b"click 3"))


def test_gunicorns_workers_send_although_their_master_has_a_client_open(site):
    settings = site.directory / "gunicorn.conf.py"
    settings.write_text("import events\nevents.producer().send('orders', b'started', key=b'master')\n")
    try:
        with site.running("gunicorn") as shop:
            assert taken(shop, "/77", "PUT", b"from a child")
    finally:
        settings.unlink()
    assert site.receives("orders", (b"master", b"started"), (b"77", b"from a child"))


def test_only_orders_that_the_database_holds_are_announced(site):
    with site.running("gunicorn") as shop:
        assert taken(shop, "/4", "PUT", b"tea")
        assert status(shop, "/4", "PUT", b"coffee") == (409, None)
        assert taken(shop, "/4", "PUT", b"tea"), "a request may be repeated"
        assert status(shop, "/favicon.ico", "GET", None) == (404, None)
        assert status(shop, "/favicon.ico", "PUT", b"") == (404, None)
        assert taken(shop, "/5", "PUT", b"the last")
    with site.cluster.sync_client() as client, client.consumer("orders", stop="end") as consumer:
        announced = {(record.key, record.value) for record in consumer}
    assert {(b"4", b"tea"), (b"5", b"the last")} <= announced
    assert not announced & {(b"4", b"coffee"), (b"favicon.ico", b"")}


def test_an_outbox_sends_what_was_stored_and_a_reader_prints_it(site):
    attempt = re.compile(r"    try:\n.*?(?=    start_response\(\"201)", re.DOTALL)
    shop, changes = attempt.subn(
        "        outbox.add(database, number.encode(), order)\n", "import outbox\n" + FILES["shop.py"]
    )
    assert changes == 1
    (site.directory / "patient.py").write_text(shop)
    with site.running("gunicorn", app="patient") as address:
        assert taken(address, "/6", "PUT", b"stored first")
    with site.running("outbox.py"), site.running("packing.py"):
        until = time.monotonic() + SECONDS_MAX
        while "6 stored first\n" not in (site.directory / "packing.py.log").read_text():
            assert time.monotonic() < until, "the order was not announced"
            time.sleep(0.05)


def test_a_task_of_celery_sends(site):
    with site.running("mkdir"):
        (site.directory / "queue").mkdir(exist_ok=True)
        site.run("python")
        assert site.receives("orders", (b"17", b"shipped"))


def test_every_block_of_the_page_is_run():
    assert set(FILES) == {
        "api.py",
        "events.py",
        "shop.py",
        "outbox.py",
        "clicks.py",
        "tasks.py",
        "packing.py",
    }
    assert set(COMMANDS) == {"millpond", "gunicorn", "uvicorn", "mkdir", "python"}
    assert len(FILES) + len(COMMANDS) == len(BLOCKS)

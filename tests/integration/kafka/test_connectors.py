"""The manual's recipes for Debezium and Iceberg's sink, through faults: `make connectors`."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
import textwrap
import time
import urllib.request
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from millpond.testing import LocalCluster
from tests.integration.kafka.deployment import Deployment
from tests.integration.kafka.jvm import JAVA
from tests.support.awake import awake

PLUGINS = os.environ.get("KAFKA_CONNECTORS")
pytestmark = [
    pytest.mark.foreign,
    pytest.mark.skipif(PLUGINS is None, reason="the connectors are not installed: make connectors"),
    pytest.mark.timeout(900),
]

PAGE = (Path(__file__).parents[3] / "docs/connect/kafka-connect.md").read_text(encoding="utf-8")
STEP_SECONDS = 180
ROWS = 200
"""How many rows or records are written before each fault, and after the last."""


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


class Site:
    """Three brokers, a gateway, PostgreSQL and a worker of Kafka Connect that is set up as on the page."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        from tests.integration.databases.postgres import Postgres  # noqa: PLC0415 - others lack its driver

        self.directory = directory
        self.cluster = stack.enter_context(LocalCluster(3))
        self.kafka = Deployment(self.cluster, stack.enter_context(ExitStack()))
        self.postgres = stack.enter_context(Postgres(free_port()))
        self._rest = f"127.0.0.1:{free_port()}"
        self._replacements = {
            "gateway:9092": self.kafka.address,
            "127.0.0.1:8083": self._rest,
            ":5432/": f":{self.postgres.port}/",
            '"5432"': f'"{self.postgres.port}"',
            "/var/lib/lake": str(directory / "lake"),
            'interval-ms": "60000"': 'interval-ms": "2000"',
        }
        (directory / "plugins").symlink_to(PLUGINS)
        (directory / "connect.properties").write_text(*self.blocks("Start a worker", "properties"))
        self._log = directory / "connect.log"
        output = stack.enter_context(self._log.open("w"))
        logging = ("-Dorg.apache.logging.log4j.level=INFO", "-Xmx1g", f"-Djava.io.tmpdir={directory}")
        command = (*JAVA, *logging, "org.apache.kafka.connect.cli.ConnectDistributed", "connect.properties")
        self._worker = stack.enter_context(
            subprocess.Popen(command, cwd=directory, stdout=output, stderr=output)
        )
        stack.callback(self._worker.kill)
        self.wait(lambda: self._get("health"), "the worker is ready")

    def blocks(self, heading: str, language: str) -> list[str]:
        """The blocks of a section, with the addresses of this test."""
        section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
        for old, new in self._replacements.items():
            section = section.replace(old, new)
        return [
            textwrap.dedent(each) for each in re.findall(rf"```{language}\n(.*?) *```", section, re.DOTALL)
        ]

    def shell(self, commands: str) -> str:
        """Run commands of the page, and return what they print."""
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        own = {"PATH": path, "MILLPOND_BOOTSTRAP": self.cluster.bootstrap, "no_proxy": "127.0.0.1"}
        done = subprocess.run(
            ("bash", "-e", "-c", commands),
            env=os.environ | own,
            capture_output=True,
            text=True,
            timeout=STEP_SECONDS,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def use_database(self, name: str, owner: str = "test") -> None:
        """Create a database, and send further queries to it."""
        self.postgres.query(f"CREATE DATABASE {name} OWNER {owner}")
        self.postgres.url = self.postgres.url.rpartition("/")[0] + f"/{name}"

    def _get(self, path: str):
        """What the worker answers, or None if it is not ready."""
        try:
            with urllib.request.urlopen(f"http://{self._rest}/{path}", timeout=STEP_SECONDS) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            error.close()
        except OSError:
            pass
        return None

    def wait(self, condition, what: str, *, connector: str | None = None) -> None:
        """Wait for a condition. Failed tasks of `connector` are restarted, as the page says."""
        deadline = awake() + STEP_SECONDS
        while not condition():
            is_at_work = self._worker.poll() is None and awake() < deadline
            assert is_at_work, f"not so: {what}\n{self._log.read_text()[-8000:]}"
            status = connector and self._get(f"connectors/{connector}/status")
            if status and any(task["state"] == "FAILED" for task in status["tasks"]):
                (restart,) = self.blocks("When a task has failed", "sh")
                print("a task has failed:", status)
                with suppress(AssertionError):  # the worker refuses while it rebalances
                    self.shell(restart.replace("/shop/", f"/{connector}/"))
            time.sleep(0.5)

    def faults(self, topic: str):
        return (
            lambda: self.kafka.kill_leader(topic),
            lambda: self.kafka.restart_gateway(kill=True),
            lambda: None,
        )

    def values(self, topic: str) -> list[bytes]:
        with self.cluster.sync_client(timeout=STEP_SECONDS) as client:
            if topic not in {each.name for each in client.admin.list_topics()}:
                return []
            with client.consumer(topic, stop="end") as consumer:
                return [record.value for record in consumer]


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path)


def test_debezium_writes_each_change_once_and_has_its_heartbeats(site):
    heading, topic = "From PostgreSQL, with Debezium", "shop.public.orders"
    site.use_database("shop")
    for statement in site.blocks(heading, "sql")[0].splitlines():
        site.postgres.query(statement)
    with site.postgres.stopped():
        pass
    site.postgres.query("INSERT INTO orders VALUES (0, 'new')")
    create, read = site.blocks(heading, "sh")
    site.shell(create)
    site.wait(lambda: site.values(topic), "the snapshot is written")

    def changes(values):
        found = [json.loads(value) for value in values]
        return Counter((each["op"], each["after"]["id"], each["after"]["state"]) for each in found)

    expected = Counter([("r", 0, "new")])
    for turn, fault in enumerate(site.faults(topic)):
        ids = range(1 + turn * ROWS, 1 + (turn + 1) * ROWS)
        for number in ids:
            site.postgres.query("INSERT INTO orders VALUES (%s, 'new')", number)
            site.postgres.query("UPDATE orders SET state = 'paid' WHERE id = %s", number)
            expected.update([("c", number, "new"), ("u", number, "paid")])
            if number == ids[ROWS // 2]:
                fault()
        site.wait(lambda: changes(site.values(topic)) >= expected, "all changes are there", connector="shop")
    site.shell(*site.blocks("When a task has failed", "sh"))
    assert changes(site.shell(read).splitlines()) == expected
    assert site.values("__debezium-heartbeat.shop")


def test_the_iceberg_sink_appends_each_record_once(site):
    site.postgres.query("CREATE ROLE lake WITH LOGIN PASSWORD 'change-me'")
    site.use_database("lake", owner="lake")
    for commands in site.blocks("To an Iceberg table", "sh"):
        site.shell(commands)

    def metadata_files():
        has_catalog = site.postgres.query("SELECT to_regclass('iceberg_tables')") != [None]
        return site.postgres.query("SELECT metadata_location FROM iceberg_tables") if has_catalog else []

    def rows_committed():
        tables = [json.loads(Path(file.removeprefix("file:")).read_text()) for file in metadata_files()]
        totals = [int(each["summary"]["total-records"]) for table in tables for each in table["snapshots"]]
        return max(totals, default=0)

    count = 1
    site.wait(lambda: rows_committed() >= count, "the first record is in the table")
    with site.cluster.sync_client(timeout=STEP_SECONDS) as client, client.producer() as producer:
        for fault in site.faults("events"):
            events = [{"id": number, "kind": "paid"} for number in range(count, count + ROWS)]
            for event in events:
                producer.send("events", json.dumps(event).encode(), key=b"%d" % event["id"])
                if event is events[ROWS // 2]:
                    fault()
            count += ROWS
            site.wait(lambda sent=count: rows_committed() >= sent, "all are in the table", connector="lake")
    program = Path(__file__).with_name("connectors") / "PrintTable.java"
    command = ("java", "-cp", f"{PLUGINS}/iceberg/*", program, *metadata_files())
    printed = subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=STEP_SECONDS).stdout
    assert sorted(map(int, printed.split())) == list(range(count))

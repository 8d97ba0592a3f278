"""The example of docs/examples/metrics-ingest loses no measurement that it has answered."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
import urllib.error
import urllib.request
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import millpond.sync
from millpond._local.ports import free_ports
from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import localhost
from tests.support.faulty_disks import fill, small_disk

EXAMPLE = Path(__file__).parents[3] / "docs" / "examples" / "metrics-ingest"
DISK_BYTES = 32 << 20
COUNT = 600
END_SECONDS = 90


class Site:
    """The files of the example in a directory of their own, with a broker and the service."""

    def __init__(self, directory: Path, cluster: LocalCluster) -> None:
        self.directory, self.cluster = directory, cluster
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.environment = os.environ | {"MILLPOND_BOOTSTRAP": localhost(cluster), "INGEST": self.address}

    def start(self, *words: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen([sys.executable, *words], cwd=self.directory, env=self.environment)

    def serve(self) -> subprocess.Popen[bytes]:
        port = self.address.rpartition(":")[2]
        process = self.start("-m", "uvicorn", "--port", port, "--log-level", "warning", "ingest:app")
        until = time.monotonic() + END_SECONDS
        while self.post(b"{}")[0] != 400:
            assert time.monotonic() < until, "it does not serve"
            time.sleep(0.1)
        return process

    def post(self, body: bytes, **headers: str) -> tuple[int, bytes, dict[str, str]]:
        """Status, body and headers of an answer; status 0 if there is none."""
        headers = {"Authorization": "Bearer x", **headers}
        request = urllib.request.Request(f"http://{self.address}/metrics", body, headers)
        try:
            with urllib.request.urlopen(request, timeout=END_SECONDS) as answer:
                return answer.status, answer.read(), dict(answer.headers)
        except urllib.error.HTTPError as error:
            return error.code, error.read(), dict(error.headers)
        except OSError:
            return 0, b"", {}

    def stored(self) -> dict[tuple[str, str], float]:
        """What is in the database, by device and ID, once all has been read."""
        assert self.start("store.py", "--once").wait(END_SECONDS) == 0
        with closing(sqlite3.connect(self.directory / "metrics.db")) as database:
            rows = database.execute("SELECT device, id, value FROM metrics").fetchall()
        return {(device, its_id): value for device, its_id, value in rows}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory):
    tmp_path = tmp_path_factory.mktemp("site")
    for file in EXAMPLE.glob("*.py"):
        shutil.copy(file, tmp_path)
    with ExitStack() as stack:
        data = tmp_path / "cluster"
        try:
            stack.enter_context(small_disk(data, DISK_BYTES))
        except OSError as error:
            pytest.skip(f"a small disk cannot be had here: {error}")
        cluster = stack.enter_context(LocalCluster(data_dir=data))
        found = Site(tmp_path, cluster)
        service = found.serve()
        found.service = service
        yield found
        found.service.kill()
        found.service.wait()


def test_every_answered_measurement_is_stored_whatever_dies(site: Site) -> None:
    load = site.start("load.py", str(COUNT))
    with millpond.sync.connect(site.cluster.bootstrap) as client:
        until = time.monotonic() + END_SECONDS
        while sum(client.admin.list_offsets("metrics", at="end").values()) < COUNT // 10:
            assert time.monotonic() < until, "nothing is sent"
    assert load.poll() is None
    site.cluster.kill(0)
    site.cluster.restart(0)
    site.service.send_signal(signal.SIGKILL)
    site.service.wait()
    site.service = site.serve()
    assert load.wait(END_SECONDS) == 0
    answers = [json.loads(line) for line in (site.directory / "answers.jsonl").read_text().splitlines()]
    assert len(answers) == COUNT
    assert site.stored() == {(answer["device"], answer["id"]): answer["value"] for answer in answers}


def test_a_full_disk_is_answered_with_503_until_there_is_space(site: Site) -> None:
    measurement = b'{"id": "small", "name": "celsius", "value": 21.5}'
    assert site.post(measurement)[0] == 201
    ballast = fill(site.directory / "cluster")
    large = json.dumps({"id": "large", "name": "x" * 50_000, "value": 1}).encode()
    status, _, headers = site.post(large)
    assert (status, headers.get("retry-after")) == (503, "2")
    ballast.unlink()
    until = time.monotonic() + END_SECONDS
    while site.post(large)[0] != 201:
        assert time.monotonic() < until
    assert site.stored()["x", "small"] == 21.5
    assert site.post(b'{"name": "celsius", "value": 21.5}')[0] == 400


def test_a_recreated_topic_loses_no_measurement_and_a_resent_one_is_stored_once(tmp_path: Path) -> None:
    shutil.copy(EXAMPLE / "store.py", tmp_path)
    with LocalCluster() as cluster, cluster.sync_client() as client:
        for ids in ("ab", "ccb"):
            client.admin.create_topic("metrics", partitions=1)
            with client.producer(value_serializer=dict) as producer:
                for each in ids:
                    producer.send("metrics", {"id": each, "name": "celsius", "value": 1}, key=b"x")
            stored = Site(tmp_path, cluster).stored()
            client.admin.delete_topic("metrics")
    assert sorted(stored) == [("x", "a"), ("x", "b"), ("x", "c")]


def test_an_invalid_record_is_set_aside_and_the_next_one_is_stored(tmp_path: Path) -> None:
    shutil.copy(EXAMPLE / "store.py", tmp_path)
    good = {"id": "a", "name": "bytes", "value": 2**64 - 1}
    changes = ({"name": "door \ud83d"}, {"name": {}}, {"value": 10**400}, {"value": "nan"}, {})
    with LocalCluster() as cluster, cluster.sync_client() as client:
        client.admin.create_topic("metrics", partitions=1)
        with client.producer() as producer:
            for body in (b"\xff", b"[]", *(json.dumps(good | each).encode() for each in changes)):
                producer.send("metrics", body, key=b"x")
        assert Site(tmp_path, cluster).stored() == {("x", "a"): 2.0**64}
    with closing(sqlite3.connect(tmp_path / "metrics.db")) as database:
        assert database.execute("SELECT count(*) FROM rejected").fetchone() == (6,)

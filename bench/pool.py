"""The runner of handlers beside others: its pool of processes beside Celery's, and its draining beside that
of an earlier commit. The sides take turns within one run.
"""

from __future__ import annotations

import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from millpond._local.ports import free_ports
from millpond.testing import LocalCluster
from tests.support.history import ROOT, SOURCES, NoHistory, extract_source

JOBS = 10_000
PROCESSES = 2
ROUNDS = 3
EARLIER = "519d3508"
DRAINED = 400_000
WAIT_SECONDS = 300.0

Row = dict[str, Any]

MODULE = """
import os, time
from celery import Celery

app = Celery("jobs", broker=os.environ["REDIS"])

def note(value):
    if value in ("first", "last"):
        with open(value, "w") as file:
            file.write(repr(time.time()))

task = app.task(name="note")(note)

def handle(message):
    note(message.value.decode())
"""


def _rate(command: list[str], directory: Path, environment: dict[str, str], jobs: int) -> float:
    """Jobs a second from the first to the last of a backlog."""
    first, last = directory / "first", directory / "last"
    with _running([sys.executable, "-m", *command], cwd=directory, env=environment):
        deadline = time.monotonic() + WAIT_SECONDS
        while not (last.exists() and last.read_text()):
            assert time.monotonic() < deadline, f"{command[0]} has not come to the last job"
            time.sleep(0.1)
    seconds = float(last.read_text()) - float(first.read_text())
    first.unlink()
    last.unlink()
    return jobs / seconds


@contextmanager
def _running(command: list[str], **options: Any) -> Iterator[None]:
    with subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **options
    ) as process:
        try:
            yield
        finally:
            process.terminate()


def _rows(figures: dict[str, list[float]], unit: str) -> Iterator[Row]:
    for name, each in figures.items():
        yield Row(name=name, unit=unit, median=statistics.median(each), min=min(each), max=max(each))


def pool(messages: int = JOBS) -> Iterator[Row]:
    """Empty jobs a second in two processes, from one server each. Needs redis-server and redis-py."""
    server = shutil.which("redis-server")
    if server is None:
        raise SystemExit("redis-server is not on the path")
    values = ["first", *[""] * (messages - 2), "last"]
    rates: dict[str, list[float]] = {"millpond work --processes": [], "Celery, prefork, on Redis": []}
    ours, theirs = rates.values()
    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory() as name, LocalCluster() as cluster, cluster.sync_client() as client:
        directory = Path(name)
        (directory / "jobs.py").write_text(MODULE)
        variables = os.environ | {
            "REDIS": f"redis://127.0.0.1:{port}",
            "MILLPOND_BOOTSTRAP": cluster.bootstrap,
        }
        client.admin.create_topic("jobs", partitions=1)
        client.producer().send_many("jobs", [value.encode() for value in values])
        fill = "import jobs, json, sys; [jobs.task.delay(value) for value in json.load(sys.stdin)]"
        with _running([server, "--bind", "127.0.0.1", "--port", str(port)], cwd=directory):
            for turn in range(ROUNDS):
                work = f"millpond work jobs jobs:handle --group g{turn} --processes {PROCESSES}"
                ours.append(_rate(work.split(), directory, variables, messages))
                words = [sys.executable, "-c", fill]
                subprocess.run(
                    words, input=json.dumps(values), text=True, cwd=directory, env=variables, check=True
                )
                work = f"celery -A jobs worker --concurrency {PROCESSES}"
                theirs.append(_rate(work.split(), directory, variables, messages))
    yield from _rows(rates, "jobs/s")


def drain_beside_earlier(messages: int = DRAINED) -> Iterator[Row]:
    """`queue-drain` with today's brokers and client, as a multiple of that with those of EARLIER."""
    program = f"import json; from bench import workers; print(json.dumps([*workers.drain({messages}, 1)]))"

    def drained(code: Path) -> dict[str, float]:
        variables = os.environ | {"PYTHONPATH": os.pathsep.join(str(code / source) for source in SOURCES)}
        said = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env=variables)
        return {row["name"]: row["median"] for row in json.loads(said)}

    ratios: dict[str, list[float]] = {}
    with tempfile.TemporaryDirectory() as earlier:
        try:
            extract_source(EARLIER, Path(earlier))
        except NoHistory as missing:
            print(f"SKIPPED: queue-drain-then {missing}", file=sys.stderr)
            return
        for _ in range(ROUNDS):
            before = drained(Path(earlier))
            for name, rate in drained(ROOT).items():
                ratios.setdefault(name, []).append(rate / before[name])
    yield from _rows(ratios, "times")


LONG_SECTIONS: dict[str, Callable[[], Iterator[Row]]] = {
    "pool": pool,
    "queue-drain-then": drain_beside_earlier,
}

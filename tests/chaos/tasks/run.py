"""One run: two callers, two workers and three brokers, of which some get SIGKILL again and again.

The brokers have the cloud profile. Also, a machine vanishes, and a disk becomes 100 times slower.
Another release is deployed, and rolled back.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final
from unittest.mock import patch

from millpond.errors import MillpondError
from tests.chaos.tasks import caller, evidence
from tests.chaos.tasks.app import EVERY_SECONDS, app, planned
from tests.chaos.tasks.judge import Judge
from tests.support.awake import awake
from tests.support.cloud import SYNC_MS, CloudCluster
from tests.support.waiting import block_until

ROOT: Final = Path(__file__).parents[3]
STRIKES: Final = (("worker",), ("caller",), ("broker",), ("worker", "caller"), ("worker", "caller", "broker"))
NEEDED: Final = (
    "jobs done",
    "jobs failed",
    "jobs cancelled before their start",
    "calls that found their key taken",
    "fan-ins",
)
"""A run goes on until each of these has happened."""
ENDED_BETWEEN_STRIKES: Final = 20
SLOW_SECONDS: Final = 6.0
"""Long enough for a slow disk to be avoided (rule 54)."""


class Run:
    """The processes of one run. Its evidence file and their logs are in `directory`."""

    def __init__(self, cluster: CloudCluster, directory: Path, seed: int, pause_s_max: float) -> None:
        self._pause_s_max = pause_s_max
        self._cluster = cluster
        self._directory = directory
        self._random = Random(seed)
        self._evidence = evidence.Reader(directory / "evidence")
        self._processes: dict[tuple[str, int], subprocess.Popen[bytes]] = {}
        self._release = "old"
        self._kills = Counter[str]()
        self._at_rest: Judge | None = None
        """The evidence file at a moment when all its jobs were final. A job of a killed caller may begin
        later.
        """

    def run(self, seconds: float) -> tuple[list[str], Counter[str]]:
        """Strike for so long, and at least once in each way. Return what is wrong, and what has happened."""
        try:
            for kind in ("worker", "caller"):
                self._start(kind, 0)
                self._start(kind, 1)
            block_until(lambda: all(self._judge().counts()[each] for each in NEEDED), "jobs of all kinds")
            block_until(_has_made_schedule)
            end = awake() + seconds
            while awake() < end or not self._kills:
                for victims in self._random.sample(STRIKES, len(STRIKES)):
                    self._until_jobs_end()
                    self._strike(victims)
                self._slow_down_a_disk()
                self._deploy_and_roll_back()
            self._kill("caller", 0)
            self._kill("caller", 1)
            self._finish()
            stuck = []
        except AssertionError as error:  # the judge may know why
            stuck = [str(error)]
        finally:
            for kind, number in list(self._processes):
                self._kill(kind, number)
        judge = self._at_rest or self._judge()
        return judge.wrong() + stuck, self._kills + judge.counts()

    def _judge(self) -> Judge:
        return Judge(self._evidence.events())

    def _start(self, kind: str, number: int) -> None:
        commands = {
            "worker": "millpond tasks run tests.chaos.tasks.app:app --processes 1",
            "caller": f"tests.chaos.tasks.caller {self._random.getrandbits(32)} {self._pause_s_max}",
        }
        started_at = len(self._evidence.events())
        with (self._directory / f"{kind}-{number}.log").open("ab") as log:
            process = self._processes[kind, number] = subprocess.Popen(
                (sys.executable, "-m", *commands[kind].split()),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=ROOT,
                env=os.environ | {"RELEASE": self._release if kind == "worker" else "old"},
                process_group=0,
            )
        evidence.note("started", kind=kind, started=process.pid, after=started_at)

    def _kill(self, kind: str, number: int) -> None:
        """End a process with its pool, as the loss of its machine would."""
        process = self._processes.pop((kind, number))
        if process.poll() is not None:
            evidence.note("error", text=f"a {kind} that ended by itself, with status {process.returncode}")
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        evidence.note("killed", kind=kind, pid=process.pid)

    def _strike(self, victims: tuple[str, ...]) -> None:
        self._kills.update(f"kills of {kind}s" for kind in victims)
        if "broker" in victims:
            lose = self._cluster.kill if self._kills["kills of brokers"] % 2 else self._cluster.vanish
            lose(broker := self._random.randrange(3))
            evidence.note("killed", kind="broker", number=broker)
        for kind in [kind for kind in victims if kind != "broker"]:
            self._kill(kind, number := self._random.randrange(2))
            self._start(kind, number)
        if "broker" in victims:
            self._until_jobs_end()
            self._cluster.restart(broker)

    def _deploy_and_roll_back(self) -> None:
        self._kills["deploys and rollbacks"] += 1
        removals = self._removals()
        self._replace_workers("new")
        block_until(lambda: self._removals() > removals, "a worker logs that it has removed a schedule")
        since = time.time()
        self._strike(("caller", "broker"))
        self._replace_workers("old")
        evidence.note("rolled back", since=since, until=time.time())
        # A worker that could not say that it leaves counts for two more minutes.
        block_until(lambda: not self._judge().missed_runs(), "no planned run is missed", seconds=180)

    def _removals(self) -> int:
        return sum(log.read_bytes().count(b"was removed") for log in self._directory.glob("worker-*.log"))

    def _replace_workers(self, release: str) -> None:
        self._release = release
        for number in range(2):
            process = self._processes["worker", number]
            process.terminate()
            block_until(lambda process=process: process.poll() is not None, "a worker stops")
            self._start("worker", number)
            self._until_jobs_end()

    def _slow_down_a_disk(self) -> None:
        self._kills["slow disks"] += 1
        disk = self._random.choice(self._cluster.disks)
        disk.sync_ms_min, disk.sync_ms_max = (100 * each for each in SYNC_MS)
        time.sleep(SLOW_SECONDS)
        self._until_jobs_end()
        disk.sync_ms_min, disk.sync_ms_max = SYNC_MS

    def _until_jobs_end(self) -> None:
        """A kill has to hit processes at work."""
        first = len(self._evidence.events())
        block_until(
            lambda: (
                sum(event["what"] == "ended" for event in self._evidence.events()[first:])
                >= ENDED_BETWEEN_STRIKES
            ),
            "jobs end",
        )
        time.sleep(self._random.uniform(0, 0.5))

    def _finish(self) -> None:
        """Let all jobs end, and look at each before and after a crash of the whole cluster."""
        block_until(lambda: not self._judge().not_run(), "all jobs run without anybody looking at them")
        for key in caller.KEYS:
            block_until(lambda key=key: _is_free(key), f"no dead caller blocks {key}")
        block_until(self._judge_if_all_are_final)
        for broker in range(3):
            self._cluster.kill(broker)
        self._cluster.restart(0, 1, 2)
        with ThreadPoolExecutor(caller.THREADS) as threads:
            list(threads.map(_look, [job.id for job in self._judge().jobs]))
        self._at_rest = block_until(self._judge_if_all_are_final)

    def _judge_if_all_are_final(self) -> Judge | None:
        judge = self._judge()
        unfinished = [job.id for job in judge.jobs if job.state is None]
        for job_id in unfinished:
            _look(job_id)
        return None if unfinished else judge


def _look(job_id: str) -> None:
    def has_looked() -> bool:
        with suppress(MillpondError):  # the cluster is not back yet
            caller.look(app.job(job_id))
            return True
        return False

    block_until(has_looked)


def _has_made_schedule() -> bool:
    with suppress(MillpondError):
        return bool(app.schedules.set("made", planned.prepare("made"), every=EVERY_SECONDS))
    return False


def _is_free(key: str) -> bool:
    with suppress(MillpondError):
        return caller.enqueue_unique(key, 0).is_new
    return False


def prove(
    directory: Path, seconds: float, seed: int, *, pause_s_max: float = 0.1
) -> tuple[list[str], Counter[str]]:
    """What is wrong after a run, and what has happened in it. Callers pause up to `pause_s_max`."""
    with CloudCluster(3) as cluster:
        variables = {"MILLPOND_BOOTSTRAP": cluster.bootstrap, evidence.VARIABLE: str(directory / "evidence")}
        with patch.dict(os.environ, variables):
            try:
                return Run(cluster, directory, seed, pause_s_max).run(seconds)
            finally:
                app.close()

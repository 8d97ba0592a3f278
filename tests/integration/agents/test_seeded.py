"""Seeded agent jobs with fan-out, semaphores, parallel tools, 429s and killed workers, on a real cluster."""

import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, closing
from random import Random

import pytest

from millpond.tasks import JobFailed
from millpond.testing import LocalCluster
from tests.integration.agents.fan_out import app, summarise
from tests.integration.manual.quickstart import ROOT
from tests.support.seeds import seeds
from tests.support.waiting import block_until

SEEDS = seeds(10, in_search=200)
JOBS_PER_KILL = 20


def verdict(seed, job, expected):
    try:
        return "equal" if job.result(timeout=120) == expected else "wrong"
    except JobFailed as error:
        if "concurrent branches" not in error.message:
            raise
        print(f"seed {seed}: {error}")
        return "reported"


@pytest.mark.proofs
@pytest.mark.search
def test_each_job_equals_its_undisturbed_run_or_is_reported(tmp_path):
    (file := tmp_path / "events").touch()

    def restart_worker():
        workers.close()
        variables = os.environ | {"EVENTS": str(file), "MILLPOND_BOOTSTRAP": cluster.bootstrap}
        command = [sys.executable, "-m", "tests.integration.agents.fan_out"]
        workers.callback(workers.enter_context(subprocess.Popen(command, cwd=ROOT, env=variables)).kill)

    def play(batch):
        expected = [job.result(timeout=120) for job in [summarise.enqueue(seed, False) for seed in batch]]
        kill_at = file.read_text().count("\n") + Random(batch[0]).randint(len(batch), 5 * len(batch))
        jobs = [summarise.enqueue(seed, True) for seed in batch]
        block_until(lambda: file.read_text().count("\n") >= kill_at)
        restart_worker()
        return dict(zip(batch, map(verdict, batch, jobs, expected), strict=True))

    verdicts = {}
    with LocalCluster() as cluster, closing(app), ExitStack() as workers:
        app.configure(bootstrap=cluster.bootstrap)
        restart_worker()
        for first in range(0, len(SEEDS), JOBS_PER_KILL):
            verdicts |= play(SEEDS[first : first + JOBS_PER_KILL])

    events = [tuple(json.loads(line)) for line in file.read_text().splitlines()]
    kinds = Counter(event[1] for event in events)
    workers_by_job = Counter(job for job, _ in {(job, process) for job, _, _, process in events})
    moved = sum(count > 1 for count in workers_by_job.values())
    counts = Counter(verdicts.values())
    print(f"{dict(counts)}; {dict(kinds)}; {moved} jobs lost their worker")
    assert [seed for seed, each in verdicts.items() if each == "wrong"] == []
    repeated = [event for event, count in Counter(events).items() if event[1] == "tool" and count > 1]
    assert repeated == [], "only a kill repeats a tool"
    assert min(moved, kinds["429"], counts["equal"]) > 0

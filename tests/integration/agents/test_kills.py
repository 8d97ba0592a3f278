"""Conversations on a real cluster, while their workers are killed."""

import json
import os
import subprocess
import sys
from contextlib import closing

import pytest

from millpond.testing import LocalCluster
from tests.integration.agents.crowd import app, talk
from tests.integration.manual.quickstart import ROOT
from tests.support.waiting import block_until

CONVERSATIONS = 100
STEPS = 7
KILLS = 5


def approve_those_that_ask(unapproved):
    """Take them out of the list, and return whether it is empty."""
    for job in list(unapproved):
        if (step := job.info().step or "").startswith("approve refund"):
            job.signal(step, True)
            unapproved.remove(job)
    return not unapproved


@pytest.mark.proofs
def test_nothing_whose_outcome_was_stored_runs_again(tmp_path):
    (runs := tmp_path / "runs").touch()
    command = [sys.executable, "-c", "from tests.integration.agents.crowd import app; app.run()"]

    with LocalCluster() as cluster, closing(app):
        app.configure(bootstrap=cluster.bootstrap)
        variables = os.environ | {"RUNS": str(runs), "MILLPOND_BOOTSTRAP": cluster.bootstrap}
        jobs = [talk.enqueue() for _ in range(CONVERSATIONS)]
        unapproved = list(jobs)
        for kills in range(KILLS + 1):
            approve_those_that_ask(unapproved)
            worker = subprocess.Popen(command, cwd=ROOT, env=variables)
            try:
                if kills < KILLS:
                    block_until(lambda: runs.read_text().count("\n") > 100 * (kills + 1))  # noqa: B023 - at once
                    continue
                block_until(lambda: approve_those_that_ask(unapproved), seconds=120)
                answers = [job.result(timeout=120) for job in jobs]
            finally:
                worker.kill()
                worker.wait()

        noted = [json.loads(line) for line in runs.read_text().splitlines()]
        last_marks = {(job, step): mark for job, step, mark in noted}
        assert len(last_marks) == CONVERSATIONS * STEPS < len(noted), "some steps were cut off"
        for job, answer in zip(jobs, answers, strict=True):
            steps = [step for step in job.info().steps if (job.id, step.name) in last_marks]
            assert len(steps) == STEPS
            assert all(last_marks[job.id, step.name] in json.dumps(step.result) for step in steps)
            items = list(job.output())
            withdrawn = {part for item in items for part in item.withdrawn}
            asked, *text = (
                item.value for item in items if not item.is_restart and item.part not in withdrawn
            )
            assert (asked["tool"], "".join(text)) == ("refund", answer)
    print(f"{len(noted)} runs of {len(last_marks)} steps")

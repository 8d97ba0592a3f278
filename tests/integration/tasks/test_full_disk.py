"""A disk that jobs have filled frees itself (rule 73)."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from millpond.tasks import App, current
from tests.chaos.full_disk import small_disk
from tests.integration.manual.quickstart import ROOT

pytestmark = pytest.mark.proofs


@pytest.mark.timeout(300)
@pytest.mark.parametrize("brokers", [0, 1])
def test_all_jobs_of_a_full_disk_are_done_and_it_takes_new_ones_again(brokers, tmp_path):
    try:
        with small_disk(tmp_path / "trial", 1):
            pass
    except (subprocess.CalledProcessError, FileNotFoundError):
        pytest.skip("no tmpfs can be mounted here")
    command = [sys.executable, "-m", "tests.chaos.full_disk", f"--brokers={brokers}", "--disk-mb=96"]
    ended = subprocess.run([*command, "--rounds=1"], cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    assert "no space left for new work" in ended.stdout


def test_any_thread_of_a_process_that_only_works_may_use_the_reserve(tmp_path):
    with closing(App("shop", directory=tmp_path)) as app, ThreadPoolExecutor() as pool:
        is_follow_up = app.task(name="second")(lambda: current().message.is_follow_up)
        first = app.task(name="first")(lambda: pool.submit(is_follow_up.enqueue).result().id).enqueue()
        app.running(burst=True).run()
        of_caller = is_follow_up.enqueue()
        app.running(burst=True).run()
        assert (app.job(first.result()).result(), of_caller.result()) == (True, False)

"""A disk that jobs have filled frees itself (rule 73)."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.chaos.full_disk import small_disk
from tests.integration.manual.quickstart import ROOT

pytestmark = pytest.mark.real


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

"""Memory that a process has freed is used again without new pages."""

from __future__ import annotations

import os
import platform
import subprocess
import sys

import pytest

PROGRAM = """
import resource
from millpond._platform.allocator import keep_freed_memory
for turn in range(101):
    keep_freed_memory()
    if turn == 1:
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    batches = [b"x" * (256 << 10) for _ in range(8)]
    del batches
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="it only changes glibc")


def page_faults(**variables: str) -> int:
    command = [sys.executable, "-c", PROGRAM]
    return int(subprocess.run(command, capture_output=True, check=True, env=os.environ | variables).stdout)


def test_batches_that_pass_need_no_new_pages() -> None:
    assert page_faults() < 500


def test_the_settings_of_an_operator_stay() -> None:
    assert page_faults(MALLOC_MMAP_THRESHOLD_="65536") > 5000

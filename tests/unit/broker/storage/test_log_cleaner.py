"""The process that cleans logs, beside others that want the processor."""

from __future__ import annotations

import asyncio
import os
import platform
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from millpond.wire.records.batch import encode_batch
from millpond.wire.records.record import TopicPartition
from millpond_broker.child_messages import from_line, to_line
from millpond_broker.replication.cleaning_process import ProcessCleaning
from millpond_broker.storage import throttled_cleaning
from millpond_broker.storage.cleaning import CleaningReport
from millpond_broker.storage.files import OsFiles
from millpond_broker.storage.log import Log, LogOptions
from millpond_broker.storage.options import CompactionOptions
from millpond_broker.storage.scan import LogDamaged
from millpond_broker.storage.segment import segment_path
from millpond_broker.storage.throttled_cleaning import CleanerMessage
from tests.support import prompt_cleaner

STEP_BACK = """
import os
from pathlib import Path
from millpond_broker import log_cleaner
os.nice(5)  # as its broker may have been started
log_cleaner.lower_priority()
found = Path("/proc/self/sched")
print(os.getpriority(os.PRIO_PROCESS, 0), os.sched_getscheduler(0) == os.SCHED_OTHER)
print(*(line.split()[-1] for line in found.read_text().splitlines() if line.startswith("se.slice")))
"""


def test_it_has_the_lowest_priority_that_still_gets_on_and_short_turns() -> None:
    """With SCHED_IDLE, it would stand still on a busy machine."""
    release = tuple(int(part) for part in platform.release().split(".")[:2])
    if release < (6, 12) or not Path("/proc/self/sched").exists() or not hasattr(os, "sched_getscheduler"):
        pytest.skip("this kernel has no turns to ask for, or does not tell them")
    done = subprocess.run([sys.executable, "-c", STEP_BACK], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["19", "True", "100000"]


def test_it_steps_back_before_it_imports_anything_large() -> None:
    program = "import sys, millpond_broker.log_cleaner; print('millpond_broker.storage' in sys.modules)"
    assert (
        subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout == b"False\n"
    )


def removed_but_open(directory: Path) -> list[str]:
    found = []
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the one that listed them
            found.append(str(descriptor.readlink()))
    return [name for name in found if name.startswith(str(directory)) and name.endswith(" (deleted)")]


def log_and_job(tmp_path: Path):
    log = Log.open(
        OsFiles(), tmp_path / "log", TopicPartition("t", 0), LogOptions(compaction=CompactionOptions())
    )
    for _ in range(20):
        log.append([encode_batch([b"x" * 100_000], 1, keys=[b"k"])], 1)
    pending = log.begin_sync()
    pending.file.sync()
    log.confirm(pending)
    log.note_high_watermark(log.log_end)
    return log, log.plan_cleaning(below=20, settled_below=20, now_ms=2, unique="test", is_forced=True)


@pytest.mark.skipif(sys.platform != "linux", reason="it looks at /proc")
def test_it_is_the_last_to_let_go_of_a_replaced_segment(tmp_path: Path, monkeypatch) -> None:
    """Otherwise the broker's event loop would wait while the file is freed."""
    monkeypatch.setattr(throttled_cleaning, "HELD_SECONDS_MAX", 3600.0)  # it has to notice the replacement
    log, job = log_and_job(tmp_path)
    lines = throttled_cleaning.clean_throttled(to_line(job))
    assert log.put_cleaned(job, from_line(next(lines), CleanerMessage).segment)
    assert len(removed_but_open(tmp_path)) == 1
    assert from_line(next(lines), CleanerMessage).report == CleaningReport(20, 19, None)
    assert not removed_but_open(tmp_path)
    log.abandon()


async def test_results_and_errors_of_the_process_reach_the_broker(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("millpond_broker.replication.cleaning_process.COMMAND", prompt_cleaner.COMMAND)
    log, job = log_and_job(tmp_path)
    log.abandon()
    segment, taken = segment_path(job.directory, 0), []

    async def run():
        return await asyncio.wait_for(ProcessCleaning().run(replace(job, is_dry=True), taken.append), 30)

    assert await run() == CleaningReport(20, 19, None)
    assert [cleaned.base_offset for cleaned in taken] == [0]
    segment.write_bytes(b"\xff" * segment.stat().st_size)
    with pytest.raises(LogDamaged, match="at offset 0"):
        await run()
    segment.unlink()
    with pytest.raises(FileNotFoundError):
        await run()


async def test_only_a_pass_that_frees_a_short_disk_keeps_its_priority(tmp_path: Path, monkeypatch) -> None:
    *python, program = prompt_cleaner.COMMAND
    command = (*python, program.replace("lambda: None", "lambda: exit(19)"))
    monkeypatch.setattr("millpond_broker.replication.cleaning_process.COMMAND", command)
    log, job = log_and_job(tmp_path)
    log.abandon()
    assert await ProcessCleaning().run(replace(job, is_dry=True, is_urgent=True), print)
    with pytest.raises(OSError, match="code 19"):
        await ProcessCleaning().run(replace(job, is_dry=True), print)

"""The product's main job on real input: `make demo`.

Three brokers, in processes of their own. Every line of the Python standard library's source is streamed to
them, and read meanwhile by three processes that share the topic as a consumer group. Some are killed with
SIGKILL: one of those processes, a leader, the controller, and the broker that coordinates the group. Then a
fresh process holds what is in the topic against the files and against what was acknowledged, and what the
group has processed and committed against both.

In a second act three workers take 10,000 jobs from a queue. Some jobs fail, and one kills its worker; a
worker and two brokers are killed as well. Another fresh process finds each job done, or among the dead
letters with its reason. Exits 0 if both hold.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import corpus
import millpond
import probe
from acts import PHASE_SECONDS_MAX, READERS, SESSION_SECONDS, Demo
from evidence import Tally
from group import Group
from millpond.testing import LocalCluster
from probe import Probe
from second_act import work_through
from view import View, watched

HERE = Path(__file__).parent
TABLE_SECONDS = 0.25
BROKERS = 3


async def main() -> int:
    """Run the acts; 0 if the proof holds."""
    with tempfile.TemporaryDirectory(prefix="millpond-demo-") as directory, View() as view:
        total = corpus.count()
        size_mb = sum(len(line) for name in corpus.names() for line in corpus.lines_of(name)) / 1e6
        files = len(corpus.names())
        view.say(f"input: {total:,} lines, {size_mb:.1f} MB, from {files:,} Python source files")
        async with LocalCluster(BROKERS) as cluster, cluster.client() as client:
            view.say(f"started a {BROKERS}-broker cluster: {cluster.bootstrap}")
            evidence_files = await written_and_read(cluster, client, Path(directory), total, view)
            view.say("verifying every record from a fresh process")
            proven = await verified(view, "verify.py", in_words, cluster.bootstrap, *evidence_files)
            done = await work_through(cluster, client, Path(directory), view)
            proven &= await verified(view, "verify_jobs.py", jobs_in_words, cluster.bootstrap, done)
        verdict = "PROVEN" if proven else "NOT PROVEN"
        view.say(f"{verdict} by a fresh process, {time.monotonic() - view.began:.1f} s total")
    return 0 if proven else 1


async def written_and_read(
    cluster: LocalCluster, client: millpond.Client, directory: Path, total: int, view: View
) -> list[Path]:
    """Every line goes through the cluster, while some of it is killed; returns the evidence files."""
    for topic, partitions in ((corpus.TOPIC, corpus.PARTITIONS), (probe.TOPIC, BROKERS)):
        await client.admin.create_topic(topic, partitions=partitions)
    acknowledged, beats = directory / "acknowledged", directory / "beats"
    stopwatch = Probe(client, beats, BROKERS)
    group = Group(client, cluster.bootstrap, corpus.TOPIC, directory, session_seconds=SESSION_SECONDS)
    view.committed = group.offsets
    watching = watched(client, corpus.TOPIC, view, TABLE_SECONDS)
    async with group, _background(stopwatch.run(), group.watch(), watching):
        await group.start(*READERS)
        async with asyncio.timeout(PHASE_SECONDS_MAX):
            await group.shared_by(READERS, corpus.PARTITIONS)
        view.say(f"a consumer group of {len(READERS)} processes shares {corpus.PARTITIONS} partitions")
        view.say("producing every line with acks from all in-sync replicas, while the group consumes")
        demo = Demo(cluster, client, group, stopwatch, view)
        await demo.act(
            "produce",
            [str(HERE / "produce.py"), cluster.bootstrap, str(acknowledged)],
            Tally(acknowledged, lambda row: int(row[2])),
            total,
            [
                (0.1, demo.kill_reader),
                (0.3, demo.kill_leader),
                (0.5, demo.kill_controller),
                (0.7, demo.kill_coordinator),
            ],
        )
        await demo.finish_reading()
    return [acknowledged, group.processed, group.committed, beats]


@asynccontextmanager
async def _background(*works: Awaitable[None]) -> AsyncIterator[None]:
    """What goes on beside the block, and ends with it."""

    async def run(work: Awaitable[None]) -> None:
        await work

    async with asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(run(work)) for work in works]
        yield
        for task in running:
            task.cancel()


async def verified(
    view: View,
    verifier: str,
    words: Callable[[dict[str, Any]], list[str]],
    bootstrap: str,
    *evidence_files: Path,
) -> bool:
    """What a verifier found, in words; whether all of it holds."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        str(HERE / verifier),
        bootstrap,
        *map(str, evidence_files),
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(PHASE_SECONDS_MAX):
            said, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if not said:
        view.say("the verifier crashed")
        return False
    for line in words(json.loads(said)):
        view.say(line)
    return process.returncode == 0


def in_words(found: dict[str, Any]) -> list[str]:
    """What the verifier found."""
    return [
        f"acknowledged lines found at their offsets: {found['acknowledged']:,} of {found['lines']:,}",
        f"missing {found['missing']}, wrong {found['wrong']}, out of order {found['unordered']}",
        f"complete files: {found['files_whole']:,} of {found['files']:,}",
        f"unacknowledged or duplicate records: {found['records'] - found['acknowledged']:,}",
        f"acknowledged lines processed by the group: {found['processed']:,} of {found['acknowledged']:,}",
        f"  wrong {found['processed_wrong']}, reprocessed after a kill: {found['processed_again']:,}",
        f"offset commits observed: {found['commits']:,}, moved backward: {found['went_back']}",
        f"  records left uncommitted: {found['uncommitted']}",
        f"acknowledged heartbeats: {found['heartbeats']:,}, missing {found['heartbeats_missing']}",
    ]


def jobs_in_words(found: dict[str, Any]) -> list[str]:
    """What the verifier of the jobs found."""
    reasons = ", ".join(f"{count} for {reason!r}" for reason, count in found["reasons"].items())
    return [
        f"jobs completed: {found['done']:,}, dead-lettered: {found['dead']} ({reasons})",
        f"  neither {found['missing']}, both {found['done_and_dead']}, wrong results {found['wrong']}",
        f"  rerun after a worker crash: {found['done_again']}",
    ]


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))

"""A member of the last release follows a pause and a reset of its running group (rules G12 to G14)."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

import millpond
from millpond.errors import InvalidRequest, OperationTimeout
from millpond.testing import LocalCluster
from tests.support.history import RELEASED, SOURCES, extract_source
from tests.support.waiting import WAIT_SECONDS

pytestmark = pytest.mark.proofs

MEMBER = """
import sys, millpond.sync
with millpond.sync.connect(sys.argv[1]) as client:
    with client.consumer("trips", group="g", commit=sys.argv[2]) as consumer:
        for record in consumer:
            print(record.offset, flush=True)
            input()
            if sys.argv[2] == "manual":
                consumer.commit(record)
"""


@pytest.mark.parametrize("commit", ["auto", "manual"])
async def test_a_released_member_follows_resets_and_a_pause(tmp_path: Path, commit: str) -> None:
    """Each change comes while the member has a record, which it then finishes and commits."""
    extract_source(RELEASED[-1], tmp_path)
    environment = os.environ | {"PYTHONPATH": str(tmp_path / SOURCES[0])}
    async with LocalCluster() as cluster, millpond.connect(cluster.bootstrap) as client:
        admin = client.admin
        await admin.create_topic("trips", partitions=1)
        async with client.producer() as producer:
            await producer.send_many("trips", [b"x"] * 20)
        pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
        command = sys.executable, "-P", "-c", MEMBER, cluster.bootstrap, commit
        member = await asyncio.create_subprocess_exec(*command, env=environment, **pipes)

        async def next_offset() -> int:
            return int(await asyncio.wait_for(member.stdout.readline(), WAIT_SECONDS))

        try:
            assert await next_offset() == 0
            with pytest.raises(InvalidRequest):
                await admin.skip_record("g", "trips", partition=0, offset=1)
            for offset in 15, 2:
                with pytest.raises(OperationTimeout):
                    await admin.reset_offsets("g", "trips", to=offset, timeout=1)
                member.stdin.write(b"\n")
                assert await next_offset() == offset
            await admin.pause_group("g", progress=lambda _awaited: member.stdin.write(b"\n"))
            await admin.reset_offsets("g", "trips", to=9)
            await admin.resume_group("g")
            assert await next_offset() == 9
        finally:
            member.kill()
            await member.communicate()

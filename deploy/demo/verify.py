"""The demo's judge: a fresh process that believes nothing but the cluster, the evidence and the source files.

    verify.py BOOTSTRAP ACKNOWLEDGED PROCESSED COMMITTED HEARTBEATS

Reads every record of the topic and holds it against the set of acknowledged (partition, offset, line): each
must be there, at its offset, with the bytes of its file, and the lines of each file in order and once. The
group must have processed each of them with these bytes; what it has committed never goes back, and ends at
the end of the topic. Every acknowledged (partition, offset, value) of the heartbeats must be there. Prints
one JSON object; exits 1 unless all of it holds.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from zlib import crc32

import millpond
import probe
from corpus import TOPIC, Line, count, lines_of, names
from evidence import rows

Lines = dict[int, dict[int, bytes]]
"""Acknowledged lines by partition and offset, as they are in the topic."""
WRONG = ("missing", "wrong", "unordered", "processed_wrong", "went_back", "uncommitted", "heartbeats_missing")


def acknowledged(path: Path) -> dict[int, Iterator[tuple[int, Line]]]:
    """By partition, the acknowledged (offset, line) in the order of offsets."""
    runs: dict[int, list[list[Any]]] = defaultdict(list)
    for run in rows(path):
        runs[run[3]].append(run)

    def expand(partition: int) -> Iterator[tuple[int, Line]]:
        for name, first, length, _, offset in sorted(runs[partition], key=lambda run: int(run[4])):
            for step in range(length):
                yield offset + step, Line(name, first + step, lines_of(name)[first + step])

    return {partition: expand(partition) for partition in runs}


async def check_records(client: millpond.Client, evidence: Path, lines: Lines) -> dict[str, int]:
    """Hold the records against the acknowledged set; counts of what was found and what is wrong. Adds the
    acknowledged ones to `lines`.
    """
    expected = acknowledged(evidence)
    due = {partition: next(places, None) for partition, places in expected.items()}
    seen_lines: dict[str, int] = {}
    found = defaultdict(int, dict.fromkeys(("records", "acknowledged", "missing", "wrong", "unordered"), 0))
    async with client.consumer(TOPIC, stop="end") as consumer:
        async for record in consumer:
            found["records"] += 1
            place = due.get(record.partition)
            while place is not None and place[0] < record.offset:
                found["missing"] += 1
                place = next(expected[record.partition], None)
            if place is not None and place[0] == record.offset:
                line = place[1]
                lines[record.partition][record.offset] = record.value or b""
                found["acknowledged"] += 1
                found["wrong"] += (record.key, record.value) != (line.name.encode(), line.text)
                found["unordered"] += line.number != seen_lines.get(line.name, -1) + 1
                seen_lines[line.name] = line.number
                place = next(expected[record.partition], None)
            due[record.partition] = place
    for partition, place in due.items():
        found["missing"] += (place is not None) + sum(1 for _ in expected[partition])
    whole = sum(seen_lines.get(name, -1) + 1 == len(lines_of(name)) for name in names())
    return {**found, "files": len(names()), "files_whole": whole, "lines": count()}


def check_processed(evidence: Path, lines: Lines) -> dict[str, int]:
    """How many of these lines the group has processed, with other bytes, and more than once."""
    left = {partition: set(texts) for partition, texts in lines.items()}
    wrong = again = 0
    for _, partition, first, end, checksum, _ in rows(evidence):
        texts = lines[partition]
        offsets = [offset for offset in range(first, end) if offset in texts]
        wrong += crc32(b"".join(map(texts.__getitem__, offsets))) != checksum
        again += len(offsets) - len(left[partition].intersection(offsets))
        left[partition].difference_update(offsets)
    processed = sum(map(len, lines.values())) - sum(map(len, left.values()))
    return {"processed": processed, "processed_wrong": wrong, "processed_again": again}


async def check_commits(client: millpond.Client, topic: str, evidence: Path) -> dict[str, int]:
    """How often a committed offset was below an earlier one, and how much of the topic is not committed."""
    found = {"commits": 0, "went_back": 0}
    last: dict[int, int] = {}
    for partition, offset in rows(evidence):
        found["commits"] += 1
        found["went_back"] += offset < last.get(partition, 0)
        last[partition] = offset
    ends = await client.admin.list_offsets(topic, at="end")
    return {**found, "uncommitted": sum(end - last.get(partition, 0) for (_, partition), end in ends.items())}


async def check_heartbeats(client: millpond.Client, evidence: Path) -> dict[str, int]:
    """How many were acknowledged, and how many of those are not where they were said to be."""
    wanted = {(partition, offset): value for partition, offset, value in rows(evidence)}
    found = {"heartbeats": len(wanted)}
    async with client.consumer(probe.TOPIC, stop="end") as consumer:
        async for record in consumer:
            if wanted.get((record.partition, record.offset)) == (record.value or b"").decode():
                del wanted[record.partition, record.offset]
    return {**found, "heartbeats_missing": len(wanted)}


async def main(
    bootstrap: str, acknowledged_path: Path, processed: Path, committed: Path, heartbeats: Path
) -> int:
    """0 if everything acknowledged is there, once and in order, and was processed, and progress never went
    back.
    """
    lines: Lines = defaultdict(dict)
    async with millpond.connect(bootstrap) as client:
        found = await check_records(client, acknowledged_path, lines)
        found |= check_processed(processed, lines)
        found |= await check_commits(client, TOPIC, committed)
        found |= await check_heartbeats(client, heartbeats)
    print(json.dumps(found))
    complete = found["processed"] == found["records"] == found["acknowledged"] == found["lines"]
    return 0 if complete and found["files_whole"] == found["files"] and not any(map(found.get, WRONG)) else 1


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1], *map(Path, sys.argv[2:6]))))

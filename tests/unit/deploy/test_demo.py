"""The parts of `make demo`: what is written down, work that is struck, a judge that finds what is wrong."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest
import pytest_asyncio

import millpond
from millpond.testing import LocalCluster
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]
sys.path.append(str(ROOT / "deploy" / "demo"))  # where its programs find each other, too

import acts  # noqa: E402 - see above
import corpus  # noqa: E402 - see above
import gate  # noqa: E402 - see above
import probe  # noqa: E402 - see above
import produce  # noqa: E402 - see above
import verify  # noqa: E402 - see above
from evidence import EvidenceFile, Tally, rows  # noqa: E402 - see above

FILES = ("this.py", "antigravity.py", "bisect.py")


# --- what is written down ----------------------------------------------------------------------------------


def test_the_corpus_is_every_line_of_every_file_in_order_and_goes_on_after_any(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert set(FILES) <= set(corpus.names())
    assert not any("site-packages" in name for name in corpus.names())
    monkeypatch.setattr(corpus, "names", lambda: sorted(FILES))
    lines = list(corpus.lines())
    assert len(lines) == corpus.count()
    for name in FILES:
        whole = b"".join(line.text for line in lines if line.name == name)
        assert whole == (corpus.ROOT / name).read_bytes()
    half = len(lines) // 2
    assert list(corpus.lines(after=lines[half][:2])) == lines[half + 1 :]


def test_a_row_that_was_cut_short_is_none_and_each_is_counted_once(tmp_path: Path) -> None:
    path = tmp_path / "evidence"
    tally = Tally(path, lambda row: int(row[1]))
    assert (tally.count(), list(rows(path))) == (0, [])
    with EvidenceFile(path) as evidence:
        evidence.write([["a", 2], ["b", 3]])
        assert tally.count() == 5
        evidence.write([["c", 5]])
    with path.open("ab") as file:
        file.write(b'["d", 7')
    assert (tally.count(), tally.count()) == (10, 10)
    assert list(rows(path)) == [["a", 2], ["b", 3], ["c", 5]]


def test_runs_are_lines_that_follow_each_other_in_a_file_and_in_a_partition() -> None:
    lines = [corpus.Line(name, number, b"") for name, number in (("a", 0), ("a", 1), ("a", 2), ("b", 0))]
    assert produce.runs(lines, [(1, 7), (1, 8), (1, 11), (1, 12)]) == [
        ["a", 0, 2, 1, 7],
        ["a", 2, 1, 1, 11],
        ["b", 0, 1, 1, 12],
    ]


# --- the work, and what strikes meanwhile ------------------------------------------------------------------

WORKER = """
import asyncio, sys
sys.path.append({demo!r})
from pathlib import Path
from gate import Gate
from evidence import EvidenceFile
async def main():
    gate = Gate(int(sys.argv[2]))
    with EvidenceFile(Path(sys.argv[1])) as evidence:
        for done in range(1, 101):
            evidence.write([[1]])
            await gate.pass_with(done)
    sys.exit({status})
asyncio.run(main())
"""


def _worker(where: Path, status: int = 0) -> tuple[list[str], Tally]:
    """A process that does a hundred things at once, and what it has done."""
    done = where / "done"
    script = WORKER.format(demo=str(ROOT / "deploy" / "demo"), status=status)
    return ["-c", script, str(done)], Tally(done, lambda row: int(row[0]))


async def test_work_waits_for_a_broker_that_takes_its_time_and_goes_on_after_the_last_kill(
    tmp_path: Path,
) -> None:
    """However long a broker is away, the next kill finds the work unfinished."""
    command, tally = _worker(tmp_path)
    seen: list[int] = []

    async def strike(_done: int) -> None:
        await until(lambda: tally.count() >= gate.SHARE * 100)
        await asyncio.sleep(0.2)  # time to go past the gate, for one that does not hold
        seen.append(tally.count())

    async def last(_done: int) -> None:
        await until(lambda: tally.count() >= 100)

    await acts.work("work", command, tally, 100, [(0.2, strike), (0.6, strike), (0.7, last)])
    assert seen == [90, 90]
    assert tally.count() == 100


async def test_work_that_fails_or_ends_before_a_kill_is_an_error(tmp_path: Path) -> None:
    async def strike(_done: int) -> None:
        pass

    command, tally = _worker(tmp_path, status=3)
    with pytest.raises(RuntimeError, match=r"work exited with code 3$"):
        await acts.work("work", command, tally, 100, [(0.2, strike)])
    with pytest.raises(RuntimeError, match="work exited with code 0 before the next kill"):
        await acts.work("work", ["-c", ""], Tally(tmp_path / "none", len), 100, [(0.2, strike)])


async def test_work_ends_with_what_struck_it(tmp_path: Path) -> None:
    async def strike(_done: int) -> None:
        raise RuntimeError("a broker is not back")

    command, tally = _worker(tmp_path)
    with pytest.raises(RuntimeError, match="not back"):
        await acts.work("work", command, tally, 100, [(0.2, strike), (0.3, strike)])
    assert tally.count() <= 90


# --- the judge ----------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def demo_cluster() -> Iterator[LocalCluster]:
    with LocalCluster() as running:
        yield running


class Proof:
    """The corpus in a topic, and evidence files that are right until a test changes them."""

    def __init__(self, cluster: LocalCluster, client: millpond.Client, where: Path) -> None:
        self.cluster = cluster
        self.client = client
        self.evidence_files = self.acknowledged, self.processed, self.committed, self.beats = [
            where / name for name in "apcb"
        ]

    async def fill(self, texts: dict[int, bytes] | None = None) -> None:
        """Send every line, some by number with another text."""
        lines = list(corpus.lines())
        sent = [(texts or {}).get(number, line.text) for number, line in enumerate(lines)]
        async with self.client.producer() as producer:
            keys = [line.name.encode() for line in lines]
            result = await producer.send_many(corpus.TOPIC, sent, keys=keys)
            places = list(zip(result.partitions, result.offsets, strict=True))
            beat = await producer.send(probe.TOPIC, b"0/0", partition=0)
        self.write(self.acknowledged, produce.runs(lines, places))
        self.texts = dict(zip(places, sent, strict=True))
        ends = {at: 1 + max(offset for each, offset in places if each == at) for at in set(result.partitions)}
        self.write(self.processed, [self.span(at, 0, end) for at, end in ends.items()])
        self.write(self.committed, [[at, offset] for at, end in ends.items() for offset in (0, 5, end)])
        self.write(self.beats, [[0, beat.offset, "0/0"]])

    def span(self, partition: int, first: int, end: int) -> list[Any]:
        """A row of what was processed."""
        lines = b"".join(self.texts[partition, offset] for offset in range(first, end))
        return ["reader-1", partition, first, end, crc32(lines), 0.0]

    @staticmethod
    def write(path: Path, found: list[list[Any]]) -> None:
        path.unlink(missing_ok=True)
        with EvidenceFile(path) as evidence:
            evidence.write(found)

    async def verdict(self, capsys: pytest.CaptureFixture[str]) -> tuple[int, dict[str, int]]:
        """Exit status, and what is not as it should be."""
        status = await verify.main(self.cluster.bootstrap, *self.evidence_files)
        found = json.loads(capsys.readouterr().out)
        wrong = {kind: found[kind] for kind in (*verify.WRONG, "processed_again") if found[kind]}
        if found["records"] != found["acknowledged"]:
            wrong["unacknowledged"] = found["records"] - found["acknowledged"]
        if found["processed"] != found["acknowledged"]:
            wrong["unprocessed"] = found["acknowledged"] - found["processed"]
        return status, wrong


@pytest_asyncio.fixture
async def proof(
    demo_cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Proof]:
    for module in (corpus, verify):
        monkeypatch.setattr(module, "names", lambda: sorted(FILES))
    async with demo_cluster.client() as client:
        for topic, partitions in ((corpus.TOPIC, 2), (probe.TOPIC, 1)):
            await client.admin.create_topic(topic, partitions=partitions)
        yield Proof(demo_cluster, client, tmp_path)
        for topic in (corpus.TOPIC, probe.TOPIC):
            await client.admin.delete_topic(topic)


async def test_the_proof_accepts_a_complete_history(proof: Proof, capsys: pytest.CaptureFixture[str]) -> None:
    await proof.fill()
    assert await proof.verdict(capsys) == (0, {})


async def test_an_acknowledged_line_that_is_not_there_is_missing(
    proof: Proof, capsys: pytest.CaptureFixture[str]
) -> None:
    await proof.fill()
    found = list(rows(proof.acknowledged))
    last = max(found, key=lambda row: (row[3], row[4]))
    proof.write(proof.acknowledged, [*found, ["this.py", 0, 2, last[3], last[4] + last[2]]])
    assert await proof.verdict(capsys) == (1, {"missing": 2})


async def test_a_line_with_other_bytes_is_wrong(proof: Proof, capsys: pytest.CaptureFixture[str]) -> None:
    await proof.fill({3: b"something else\n"})
    assert await proof.verdict(capsys) == (1, {"wrong": 1})


async def test_a_record_without_a_known_acknowledgement_is_reported(
    proof: Proof, capsys: pytest.CaptureFixture[str]
) -> None:
    await proof.fill()
    async with proof.client.producer() as producer:
        ack = await producer.send(corpus.TOPIC, b"once more\n", key=b"this.py")
    proof.write(proof.committed, [*rows(proof.committed), [ack.partition, ack.offset + 1]])
    assert await proof.verdict(capsys) == (1, {"unacknowledged": 1})


async def test_lines_that_the_group_did_not_process_are_missed(
    proof: Proof, capsys: pytest.CaptureFixture[str]
) -> None:
    """Those that it processed twice, after a process was killed, are counted."""
    await proof.fill()
    (_, partition, _, end, *_), *others = rows(proof.processed)
    proof.write(
        proof.processed, [proof.span(partition, 2, end), proof.span(partition, end - 3, end), *others]
    )
    assert await proof.verdict(capsys) == (1, {"unprocessed": 2, "processed_again": 3})
    proof.write(
        proof.processed, [proof.span(partition, 0, end), proof.span(partition, end - 3, end), *others]
    )
    assert await proof.verdict(capsys) == (0, {"processed_again": 3})


async def test_lines_that_the_group_read_with_other_bytes_are_wrong(
    proof: Proof, capsys: pytest.CaptureFixture[str]
) -> None:
    await proof.fill()
    (*span, checksum, at), *others = rows(proof.processed)
    proof.write(proof.processed, [[*span, checksum ^ 1, at], *others])
    assert await proof.verdict(capsys) == (1, {"processed_wrong": 1})


async def test_committed_offsets_never_go_back_and_reach_the_end(
    proof: Proof, capsys: pytest.CaptureFixture[str]
) -> None:
    await proof.fill()
    found = list(rows(proof.committed))
    partition, end = found[-1]
    proof.write(proof.committed, [*found, [partition, end - 1], [partition, end]])
    assert await proof.verdict(capsys) == (1, {"went_back": 1})
    proof.write(proof.committed, found[:-1])
    assert await proof.verdict(capsys) == (1, {"uncommitted": end - 5})


async def test_a_heartbeat_that_is_lost_is_missed(proof: Proof, capsys: pytest.CaptureFixture[str]) -> None:
    await proof.fill()
    proof.write(proof.beats, [*rows(proof.beats), [0, 1, "0/1"]])
    assert await proof.verdict(capsys) == (1, {"heartbeats_missing": 1})

"""The Delta Lake example stores each record once, through kills, overlapping runs, gaps and new topics."""

from __future__ import annotations

import asyncio
import os
import runpy
import sys
from contextlib import suppress

import pyarrow as pa
import pytest
from deltalake import DeltaTable, TableFeatures
from deltalake.exceptions import CommitFailedError

from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import ROOT, localhost
from tests.support.load import Load

SINK = ROOT / "docs/examples/delta-lake/sink.py"
RETENTION = "delta.setTransactionRetentionDuration"


def places_in(table) -> list[tuple[int, int]]:
    rows = pa.table(DeltaTable(table).scan(columns=["partition", "offset"])).to_pylist()
    return sorted((row["partition"], row["offset"]) for row in rows)


async def start(cluster, *arguments):
    variables = os.environ | {"MILLPOND_BOOTSTRAP": localhost(cluster)}
    command = sys.executable, SINK, *arguments
    return await asyncio.create_subprocess_exec(*command, env=variables, stdout=asyncio.subprocess.PIPE)


async def test_every_record_is_one_row_after_kills_and_overlapping_runs(tmp_path):
    load, table = Load("t", range(3)), tmp_path / "table"
    async with LocalCluster(brokers=3) as cluster, cluster.client(timeout=30) as client:
        await client.admin.create_topic("t", partitions=3)
        async with load.running(client):
            for turn in range(3):
                sinks = [await start(cluster, "t", table, "--follow", "--interval", "0") for _ in range(2)]
                try:
                    assert await sinks[0].stdout.readline()
                    if turn == 1:
                        cluster.kill(1)  # new programs connect through the first broker
                        await load.progress()
                    assert await sinks[1].stdout.readline()
                finally:
                    for sink in sinks:
                        with suppress(ProcessLookupError):
                            sink.kill()
                        await sink.communicate()
                assert [sink.returncode for sink in sinks] == [-9, -9]
        last = await start(cluster, "t", table)
        await last.communicate()
        async with client.consumer("t", stop="end") as consumer:
            expected = sorted([(record.partition, record.offset) async for record in consumer])
    assert last.returncode == 0
    assert places_in(table) == expected != []


def test_a_stale_run_a_gap_and_a_new_topic_add_no_rows(millpond_cluster, name, tmp_path, monkeypatch):
    sink, table = runpy.run_path(str(SINK)), tmp_path / "table"
    monkeypatch.setattr(sys, "argv", ["sink.py", name, str(table)])
    with millpond_cluster.sync_client() as client, client.producer() as producer:
        client.admin.create_topic(name, partitions=1)
        sink["main"]()
        stale = DeltaTable(table)
        producer.send_many(name, [b"v"] * 2)
        sink["main"]()
        with pytest.raises(CommitFailedError):
            sink["copy"](client, name, stale, client.admin.list_offsets(name, at="end"))

        producer.send_many(name, [b"v"] * 2)
        client.admin.trim_topic(name, before=3)
        with pytest.raises(SystemExit, match="gap"):
            sink["main"]()
        client.admin.delete_topic(name)
        client.admin.create_topic(name, partitions=1)
        with pytest.raises(SystemExit, match="recreated"):
            sink["main"]()
    assert places_in(table) == [(0, 0), (0, 1)]


@pytest.mark.parametrize("change", ["restored", "expiring offsets"])
def test_a_table_whose_offsets_may_not_match_its_rows_gets_no_more(
    millpond_cluster, name, tmp_path, monkeypatch, change
):
    main, table = runpy.run_path(str(SINK))["main"], tmp_path / "table"
    monkeypatch.setattr(sys, "argv", ["sink.py", name, str(table)])
    with millpond_cluster.sync_client() as client, client.producer() as producer:
        client.admin.create_topic(name, partitions=1)
        for _ in range(3):
            producer.send(name, b"v")
            main()
            DeltaTable(table).optimize.compact()  # other commits do not stop the sink
        if change == "restored":
            DeltaTable(table).restore(1)
        else:
            DeltaTable(table).alter.set_table_properties({RETENTION: "interval 1 day"})
        DeltaTable(table).alter.set_table_description("a later commit")
        before = places_in(table)
        producer.send(name, b"v")
        with pytest.raises(SystemExit):
            main()
    assert places_in(table) == before == [(0, 0), (0, 1), (0, 2)][: 1 if change == "restored" else 3]


def test_a_backlog_takes_commits_of_bounded_size(millpond_cluster, name, tmp_path, monkeypatch, capsys):
    main, table = runpy.run_path(str(SINK))["main"], tmp_path / "table"
    monkeypatch.setitem(main.__globals__, "COMMIT_BYTES", 1 << 20)
    monkeypatch.setattr(sys, "argv", ["sink.py", name, str(table)])
    with millpond_cluster.sync_client() as client, client.producer() as producer:
        client.admin.create_topic(name, partitions=2)
        for number in range(200):
            producer.send(name, os.urandom(100_000), partition=number % 2, headers={"a": b"b"})
    main()
    rows = [int(line.split()[1]) for line in capsys.readouterr().out.splitlines()]
    assert max(rows) < 100
    assert places_in(table) == [(partition, offset) for partition in (0, 1) for offset in range(100)]


def test_a_table_that_cannot_be_written_ends_the_sink(millpond_cluster, name, tmp_path, monkeypatch):
    main, table = runpy.run_path(str(SINK))["main"], tmp_path / "table"
    monkeypatch.setattr(sys, "argv", ["sink.py", name, str(table)])
    with millpond_cluster.sync_client() as client, client.producer() as producer:
        client.admin.create_topic(name, partitions=1)
        main()
        DeltaTable(table).alter.add_feature(TableFeatures.RowTracking, allow_protocol_versions_increase=True)
        producer.send(name, b"v")
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code

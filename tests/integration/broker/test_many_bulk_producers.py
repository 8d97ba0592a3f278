"""Producers that wait in line for a broker's memory lose nothing (rule 80)."""

import asyncio
import os
from contextlib import AsyncExitStack

import millpond
from millpond_broker.rpc.streams import Stream
from millpond_broker.serving import produce_backlog
from millpond_broker.serving.receive_memory import Loan
from tests.support.served_broker import serving

PRODUCERS, RECORDS = 6, 200


async def test_streams_take_turns_on_grpc_and_on_direct_connections(tmp_path, monkeypatch):
    monkeypatch.setattr(produce_backlog, "RECEIVING_SHARE", 1e-9)  # one loan at a time
    streams, has_moved_at_waits = {}, set()
    serve, wait = Stream.serve, Loan.wait

    def noting_stream(stream):
        streams[stream._loan] = stream
        return serve(stream)

    def noting_wait(loan):
        has_moved_at_waits.add(streams[loan]._has_moved)
        return wait(loan)

    monkeypatch.setattr(Stream, "serve", noting_stream)
    monkeypatch.setattr(Loan, "wait", noting_wait)
    padding = os.urandom(50_000)
    values = [b"%03d" % number + padding for number in range(RECORDS)]
    async with serving(tmp_path) as served, AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(millpond.connect(served.address)) for _ in range(PRODUCERS)
        ]
        await clients[0].admin.create_topic("t", partitions=PRODUCERS)
        producers = [await stack.enter_async_context(client.producer()) for client in clients]
        await asyncio.gather(*(it.send_many("t", values, partition=at) for at, it in enumerate(producers)))
        read = {partition: [] for partition in range(PRODUCERS)}
        async with clients[0].consumer("t", start="beginning", stop="end") as consumer:
            async for record in consumer:
                read[record.partition].append(record.value)
    assert all(found == values for found in read.values())
    assert has_moved_at_waits == {False, True}
    assert {loan._memory.size_bytes for loan in streams if loan is not None} == {0}

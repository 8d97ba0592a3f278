"""A gateway's peak memory while many clients load it: `python -m bench.gateway_memory kafka|mqtt`.

kafka: consumers read a topic of 100 MB from its beginning, with Kafka's default sizes.
mqtt: publishers send messages of 200 kB with QoS 1, and each has five in flight.

One broker and one gateway run on loopback. This process is all the clients. It needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import struct
import subprocess
import sys
from collections import Counter
from pathlib import Path

from millpond.testing import LocalCluster
from millpond_gateway.mqtt.packets import Connect, Publish, Version
from millpond_gateway.mqtt.packets.codec import encode
from millpond_gateway.shared.platforms import raise_descriptor_limit

PARTITIONS = 6
IN_FLIGHT = 5
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def consume(number: int, streams: Streams, moved: Counter[int]) -> None:
    """Fetch the beginning of the topic once a second, in version 4 of Fetch."""
    reader, writer = streams
    request = struct.pack(
        ">hhihiiiibih6si", 1, 4, 0, -1, -1, 500, 1, 50 << 20, 0, 1, 6, b"events", PARTITIONS
    )
    request += b"".join(struct.pack(">iqi", partition, 0, 1 << 20) for partition in range(PARTITIONS))
    while True:
        writer.write(len(request).to_bytes(4) + request)
        response = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        if (size := len(response)) > 10_000:
            moved[number] += size
        del response
        await asyncio.sleep(1)


async def publish(number: int, streams: Streams, moved: Counter[int]) -> None:
    """Send messages as fast as they are acknowledged."""
    reader, writer = streams
    writer.write(encode(Connect(client_id=f"device-{number}", version=Version.V3_1_1), Version.V3_1_1))
    await reader.readexactly(4)
    packets = [Publish("photos", os.urandom(200_000), 1, packet_id=1 + each) for each in range(IN_FLIGHT)]
    writer.writelines(encode(each, Version.V3_1_1) for each in packets)
    while True:
        for packet in packets:
            await reader.readexactly(4)
            moved[number] += len(packet.payload)
            writer.write(encode(packet, Version.V3_1_1))


async def load(protocol: str, address: str, clients: int, seconds: float) -> str:
    """Run the clients, and describe what they achieved."""
    host, port = address.split(":")
    links = [await asyncio.open_connection(host, int(port)) for _ in range(clients)]
    moved = Counter[int]()
    run = consume if protocol == "kafka" else publish
    tasks = [asyncio.create_task(run(number, link, moved)) for number, link in enumerate(links)]
    failed, _ = await asyncio.wait(tasks, timeout=seconds)
    for task, (_, writer) in zip(tasks, links, strict=True):
        task.cancel()
        writer.transport.abort()
    await asyncio.gather(*tasks, return_exceptions=True)
    return f"{len(moved)} clients moved {moved.total() / 1e6:,.0f} MB, and {len(failed)} failed"


def main() -> None:
    """Print the peak of the gateway's resident memory."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("protocol", choices=("kafka", "mqtt"))
    parser.add_argument("--clients", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=20.0)
    wanted = parser.parse_args()
    raise_descriptor_limit()
    with LocalCluster(brokers=1) as cluster:
        with cluster.sync_client() as client, client.producer(compression="none") as producer:
            client.admin.create_topic("events", partitions=PARTITIONS)
            for partition in range(PARTITIONS if wanted.protocol == "kafka" else 0):
                producer.send_many("events", [os.urandom(10_000)] * 1700, partition=partition)
        command = [sys.executable, "-m", "millpond", "gateway", f"--{wanted.protocol}", "127.0.0.1:0"]
        command += ["-o", "json", "-b", cluster.bootstrap]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as gateway:
            assert gateway.stdout is not None, "it is a pipe"
            try:
                address = json.loads(gateway.stdout.readline())[wanted.protocol]
                outcome = asyncio.run(load(wanted.protocol, address, wanted.clients, wanted.seconds))
                status = Path(f"/proc/{gateway.pid}/status").read_text()
            finally:
                gateway.terminate()
    print(f"peak {int(status.split('VmHWM:')[1].split()[0]) >> 10} MiB; {outcome}")


if __name__ == "__main__":
    main()

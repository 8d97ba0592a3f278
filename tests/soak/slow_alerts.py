"""Real faults of disks and single brokers, and backlogs, until a real Prometheus fires their alerts.

    python -m tests.soak.slow_alerts --prometheus .tools/bin/prometheus

It takes 25 minutes, nearly all of it idle, and needs root to mount a small disk. Each kind of fault has a
broker of its own, so that all of them run at once. `alerts` has the faults of programs and of a cluster.
"""

from __future__ import annotations

import argparse
import asyncio
import errno
import socket
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple

from millpond._local.certificates import Authority
from millpond._local.encryption import BROKER, CERTIFICATES
from millpond.errors import MillpondError
from millpond.testing import LocalCluster
from tests.soak.alerts import QUIET_SECONDS, Watch
from tests.soak.dashboards import prometheus
from tests.support.faulty_disks import LOGS, FaultyCluster, fill, small_disk

WAIT_SECONDS: Final = 1500.0
"""The slowest alert waits for a message that is ten minutes old, and then for ten more."""
DISK_BYTES: Final = 128 << 20
WINDOW_BYTES: Final = 1 << 16
SMALL_WINDOW: Final = {
    f"limits.{name}": WINDOW_BYTES
    for name in ("batch_bytes_max", "produce_stream_bytes_max", "produce_bytes_max")
}

GRADUAL: Final = {
    "MillpondCertificate": "a certificate is replaced by one that expires in three days",
    "MillpondAddressUnreachable": "the advertised port is closed",
    "MillpondUnansweredBytes": "each sync takes two seconds while a producer sends",
    "MillpondSlowSync": "each sync takes two seconds",
    "MillpondLoopLag": "a broker runs for a tenth of a second in every second and a half",
    "MillpondGroupLagGrows": "a group has no members while records come",
    "MillpondDiskFillsUp": "a disk of 128 MiB loses 40 kB a second",
    "MillpondQueueGrows": "a queue has no workers while messages come",
}
SUDDEN: Final = {
    "MillpondDiskFull": "a disk is filled",
    "MillpondSyncFailures": "syncs fail",
    "MillpondStorageTrouble": "syncs fail",
}


class Brokers(NamedTuple):
    """Each is a cluster of one."""

    small: LocalCluster
    slow: FaultyCluster
    starved: LocalCluster
    misaddressed: LocalCluster
    encrypted: LocalCluster


async def every(seconds: float, do: Callable[[], Awaitable[object]]) -> None:
    """Until cancelled, whatever fails."""
    while True:
        with suppress(MillpondError):
            await do()
        await asyncio.sleep(seconds)


async def fall_behind(cluster: LocalCluster) -> None:
    """Records keep coming for a group and a queue whose programs have left."""
    async with cluster.client() as client, client.producer() as producer:
        await client.admin.create_topic("t", partitions=1)
        await producer.send("t", b"x")
        async with client.consumer("t", group="readers") as consumer:
            await anext(consumer)
            await consumer.commit()
        async with client.worker("t", group="workers") as worker:
            await (await anext(worker)).ack()
        await every(5.0, lambda: producer.send("t", b"x"))


async def wait_for_disk(cluster: FaultyCluster) -> None:
    """A producer sends more than a slow disk takes. It has five batches under way."""
    async with cluster.client() as client, client.producer(batch_bytes=WINDOW_BYTES // 5) as producer:
        await client.admin.create_topic("t", partitions=1)
        cluster.order(1, ("slow", LOGS, 2000))
        await every(0.0, lambda: producer.send_many("t", [b"x" * 1000] * 2000))


async def starve(cluster: LocalCluster) -> None:
    """As a container does that has used up its share of the processor."""
    cluster.pause(0)
    try:
        await asyncio.sleep(1.4)
    finally:
        cluster.resume(0)


async def run(brokers: Brokers, advertised: socket.socket, watch: Watch) -> None:
    """Healthy brokers, then all faults that take time, and then those that would end them."""
    data = brokers.small.data_dir / "broker-1" / "data"

    async def take_room() -> None:
        with (data / "growing").open("ab") as file:
            file.write(bytes(40_000))

    await watch.until({}, QUIET_SECONDS)
    advertised.close()
    Authority(brokers.encrypted.data_dir / CERTIFICATES).broker([BROKER], days=3)
    async with asyncio.TaskGroup() as tasks:
        faults = [
            tasks.create_task(fall_behind(brokers.small)),
            tasks.create_task(wait_for_disk(brokers.slow)),
            tasks.create_task(every(0.1, lambda: starve(brokers.starved))),
            tasks.create_task(every(1.0, take_room)),
        ]
        await watch.until(GRADUAL, WAIT_SECONDS)
        faults.pop().cancel()
        fill(data)
        brokers.slow.order(1, ("sync", LOGS, errno.EIO))
        await watch.until(SUDDEN)
        (data / "ballast").unlink()
        brokers.slow.order(1)
        for fault in faults:
            fault.cancel()


def main() -> int:
    """0: each fault has made its alert fire, and no other one fired."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak.slow_alerts", description=__doc__)
    parser.add_argument("--prometheus", default="prometheus", help="the program")
    options = parser.parse_args()
    print("| fault | alert | seconds |\n| --- | --- | ---: |")
    with ExitStack() as stack:
        enter = stack.enter_context
        directory = Path(enter(tempfile.TemporaryDirectory()))
        enter(small_disk(directory / "broker-1" / "data", DISK_BYTES))
        advertised = enter(socket.create_server(("127.0.0.1", 0)))
        brokers = Brokers(
            small=enter(LocalCluster(data_dir=directory)),
            slow=enter(FaultyCluster(config=SMALL_WINDOW)),
            starved=enter(LocalCluster()),
            misaddressed=enter(
                LocalCluster(config={"broker.advertise": f"127.0.0.1:{advertised.getsockname()[1]}"})
            ),
            encrypted=enter(LocalCluster(secure=True)),
        )
        watch = Watch(enter(prometheus(options.prometheus, [each.http_address() for each in brokers])))
        asyncio.run(run(brokers, advertised, watch))
    for each in watch.wrong:
        print("WRONG:", each)
    return int(bool(watch.wrong))


if __name__ == "__main__":
    sys.exit(main())

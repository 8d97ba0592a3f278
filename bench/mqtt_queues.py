"""MQTT work queues beside Mosquitto's shared subscriptions: `python -m bench.mqtt_queues`.

One sender and eight workers use version 3.1.1 with QoS 1, so a worker's PUBACK settles its job. The gateway
has each job and each outcome stored on a broker's disk; Mosquitto keeps them in memory.
"""

from __future__ import annotations

import asyncio
import struct
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median, quantiles
from typing import Final

from bench import mqtt

WORKERS: Final = 8
JOBS: Final = 20_000
WINDOW: Final = 250
"""Jobs that were sent and have not arrived, at full speed."""
RATES: Final = (1_000, 10_000)
SECONDS: Final = 3
_TIME: Final = struct.Struct("d")
TOPICS: Final = {"millpond": ("$queue/jobs", "$queue/jobs"), "mosquitto": ("jobs", "$share/bench/jobs")}
"""The topic to send to, and the one to subscribe to."""


class Worker(mqtt.Line):
    """Acknowledges each job, and notes the time since it was due to be sent."""

    def __init__(self, waits_s: list[float]) -> None:
        super().__init__()
        self._waits_s = waits_s

    def data_received(self, data: bytes) -> None:
        if self.message is not None:
            now, size, whole = time.perf_counter(), len(self.message), self._data + data
            ends = range(size, len(whole) + 1, size)
            self._waits_s += [now - _TIME.unpack_from(whole, end - _TIME.size)[0] for end in ends]
        super().data_received(data)


async def run(name: str, port: int, count: int, rate: int | None) -> tuple[float, list[float]]:
    """Send jobs at a rate, or at full speed. Return the jobs a second, and the latency of each."""
    (topic, subscribed), waits_s, workers = TOPICS[name], list[float](), []
    for number in range(WORKERS):
        workers.append(await mqtt.line(port, f"bench-{number}", subscribed, 1, lambda: Worker(waits_s)))
        workers[-1].message = mqtt.publish(topic, 1, 1)
    sender = await mqtt.line(port, "sender")
    await asyncio.sleep(1)  # the gateway's worker connects to the broker
    began, sent = time.perf_counter(), 0
    async with asyncio.timeout(mqtt.END_SECONDS):
        while len(waits_s) < count:
            now = time.perf_counter()
            end = min(count, int((now - began) * rate) if rate else len(waits_s) + WINDOW)
            for number in range(sent, end):
                due = began + (number + 1) / rate if rate else now
                packet = mqtt.publish(topic, 1, number % 65_535 + 1)
                sender.transport.write(packet[: -_TIME.size] + _TIME.pack(due))
            sent = max(sent, end)
            await asyncio.sleep(0.001)
    took = time.perf_counter() - began
    await sender.until(4 * count)
    await mqtt.close(sender, *workers)
    return count / took, waits_s


def main() -> None:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir=Path.cwd())))
        servers = {name: mqtt.PEERS[name](stack, directory) for name in TOPICS}
        for name, (port, _) in servers.items():
            asyncio.run(mqtt.until_ready(port))
            asyncio.run(run(name, port, 1000, None))
        for rate in (None, *RATES):
            for name, (port, pid) in servers.items():
                count, used_s = SECONDS * rate if rate else JOBS, mqtt.processor_s(pid)
                reached, waits_s = asyncio.run(run(name, port, count, rate))
                print(
                    f"{name:10} {rate or 'full speed':>10}: {reached:7,.0f} jobs/s,"
                    f" median {1000 * median(waits_s):.1f} ms,"
                    f" p99 {1000 * quantiles(waits_s, n=100)[98]:.1f} ms,"
                    f" {1e6 * (mqtt.processor_s(pid) - used_s) / count:.0f} µs of the server's for each"
                )


if __name__ == "__main__":
    main()

"""What reading the first hour of a week-long topic costs, compared with reading its offsets.

One broker has a topic of three partitions with timestamps in order. The first read by time also pays for the
broker's scan of the segments.
"""

from __future__ import annotations

import argparse
import time
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from unittest.mock import patch

import millpond.sync
from millpond._core.consumer.fetcher import Fetcher
from millpond.testing import LocalCluster

HOURS: Final = 7 * 24
VALUE: Final = b'{"id": 1, "device": "d7", "name": "celsius", "value": 21.5}'


def measure(client: millpond.sync.Client, **options: Any) -> tuple[int, int, float]:
    """Return the records that a consumer returns, the bytes that it fetches, and the seconds."""
    sizes: list[int] = []
    received = Fetcher.received

    def counting(fetcher: Fetcher, session: Any, parts: Any, now: float) -> None:
        parts = list(parts)
        sizes.extend(len(part.batches) for part in parts)
        received(fetcher, session, parts, now)

    began = time.perf_counter()
    with patch.object(Fetcher, "received", counting), client.consumer("week", **options) as consumer:
        records = sum(map(len, consumer.batches()))
    return records, sum(sizes), time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--per-hour", type=int, default=12_000, help="records; a multiple of 60")
    per_minute = parser.parse_args().per_hour // 60
    start = datetime.now(UTC) - timedelta(hours=HOURS)
    stop = start + timedelta(hours=1)
    with LocalCluster() as cluster, cluster.sync_client() as client:
        client.admin.create_topic("week", partitions=3, config={"retention_ms": -1})
        with client.producer(compression="none") as producer:
            for minute in range(60 * HOURS):
                first_ms = int(start.timestamp() * 1000) + 60_000 * minute
                times = [first_ms + 60_000 * index // per_minute for index in range(per_minute)]
                producer.send_many("week", [VALUE] * per_minute, timestamps=times, partition=minute % 3)
        first, end = (client.admin.list_offsets("week", at=at) for at in (start, stop))
        by_time = {"start": start, "stop": stop}
        for name, options in (
            ("times, first", by_time),
            ("times", by_time),
            ("offsets", {"start": first, "stop": end}),
        ):
            records, size_bytes, seconds = measure(client, **options)
            print(f"{name:13} {records:9,} records {size_bytes:12,} bytes fetched {seconds:7.3f} s")


if __name__ == "__main__":
    main()

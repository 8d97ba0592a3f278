"""Measures what the idempotency keys of one partition cost: `python -m bench.idempotency`.

Times are the processor time of the log's owner, which in a broker is the event loop.
"""

from __future__ import annotations

import time
import tracemalloc
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from millpond.wire.records.batch import Producer, encode_batch
from millpond.wire.records.header import KEYED_ID_MIN
from millpond.wire.records.record import TopicPartition
from millpond_broker.storage.files import OsFiles
from millpond_broker.storage.group_commit import GroupCommit
from millpond_broker.storage.log import Log, LogOptions

SENDS = 720_000
OPTIONS = LogOptions(postpones_files=True, segment_bytes=20 << 20)


def measure(directory: Path) -> None:
    """Fill a log beyond the default number of keys, open it again, and print the figures."""
    longest: dict[str, float] = defaultdict(float)

    @contextmanager
    def timed(step: str) -> Iterator[None]:
        began = time.thread_time()
        yield
        longest[step] = max(longest[step], time.thread_time() - began)

    def open_log() -> Log:
        return Log.open(files, directory / "log", TopicPartition("orders", 0), OPTIONS)

    files, random = OsFiles(), Random(1)
    log, commits = open_log(), GroupCommit(files, directory)
    for number in range(1, SENDS + 1):
        batch = encode_batch([b"order"], 1, producer=Producer(KEYED_ID_MIN + random.getrandbits(62), 0, 0))
        with timed("append, also one that seals"):
            log.append([batch], 1)
        if number % 10_000 == 0 and (pending := log.begin_sync()):
            commits.sync([pending])[0].settle()
            log.note_high_watermark(log.log_end)
            with timed("checkpoint"):
                log.checkpoint()
            with timed("saving, in a thread"):
                log.postponed.catch_up()
    with timed("1,000 look-ups"):
        for _ in range(1000):
            log.producers.get(KEYED_ID_MIN + random.getrandbits(62))
    log.abandon()
    with timed("opening after a kill, in a thread"):
        log = open_log()
    log.close(1)
    tracemalloc.start()
    with timed("opening after a stop, in a thread"):
        log = open_log()
    count = log.producers.keys.count
    print(f"{count} keys of {tracemalloc.get_traced_memory()[0] / count:.1f} bytes")
    log.abandon()
    for step, seconds in longest.items():
        print(f"{step}: at most {seconds * 1000:.1f} ms")


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        measure(Path(folder))

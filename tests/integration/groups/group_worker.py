"""A member of a group in a process of its own, to be killed. It prints what it has read."""

from __future__ import annotations

import sys
import time

import millpond.sync


def main(bootstrap: str, topic: str, group: str) -> None:
    """Read until killed."""
    with (
        millpond.sync.connect(bootstrap) as client,
        client.consumer(topic, group=group, session_timeout=1.0, commit_interval=0.05) as consumer,
    ):
        for record in consumer:
            print(record.partition, record.offset, flush=True)
            time.sleep(0.002)


if __name__ == "__main__":
    main(*sys.argv[1:])

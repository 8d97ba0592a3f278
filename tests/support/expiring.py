"""Lets retention delete records that nobody has read."""

from __future__ import annotations

import millpond.sync
from tests.support.waiting import block_until


def expire_all(bootstrap: str, topic: str) -> None:
    """Wait until retention has deleted all records of a topic. Later records are kept."""
    with millpond.sync.connect(bootstrap) as client:
        ends = client.admin.list_offsets(topic, at="end")
        client.admin.alter_topic(topic, config={"retention_ms": 1})
        block_until(lambda: client.admin.list_offsets(topic) == ends)
        client.admin.alter_topic(topic, config={"retention_ms": -1})

"""Kafka as it is usually run, without `flush.messages=1`: it acknowledges records before they are on disk."""

from __future__ import annotations

from bench.compare.systems import kafka


class Unsynced(kafka.Kafka):
    can_sync = False


SYSTEM = kafka.SYSTEM._replace(client=Unsynced)

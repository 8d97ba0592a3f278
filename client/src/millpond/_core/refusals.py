"""Why brokers refuse writes: in words for the command line and the console, and whether waiting helps."""

from __future__ import annotations

from typing import Final

from millpond.wire.errors import ClusterReadOnly, MillpondError

_CAUSES: Final = {
    "QUEUE_FULL": "A queue is full: it has no room within its depth. Add workers, or raise the depth.",
    "STORAGE_FULL": "A broker's disk is full. Enlarge it, or delete records.",
    "STORAGE_FAILED": "A broker's disk has failed. Check it, or replace it.",
    "NOT_ENOUGH_REPLICAS": "Fewer replicas are in sync than min-insync asks for. Start the missing brokers.",
    "QUOTA_EXCEEDED": "The sender has used up a quota. Raise it, or send less.",
    "TOO_MANY_KEYS": "The key index is full. Delete keys, or raise the topic's limit of keys.",
    "FORBIDDEN": "The sender has no right to write there. The broker's log names it.",
    "INVALID_RECORD": "Records do not fit the topic's schema or settings. The sender's error says how.",
    "RECORD_TOO_LARGE": "Records exceed the topic's record_bytes_max. Raise it, or send smaller ones.",
    "CORRUPT_BATCH": "Records arrive damaged. Check the sender's client and its machine.",
    "CLUSTER_READ_ONLY": "This cluster is a standby, or has moved. Point the sender at the other cluster.",
}


def explain_refusal(code: str) -> str:
    """Say what a code of `TopicFigures.refused` means, and what to do."""
    return _CAUSES.get(code, f"The error is {code}.")


def stays_read_only(error: MillpondError | None) -> bool:
    """Whether an error says that the cluster takes no writes, and is not about to take them again.

    Workers and members of groups outlast a promotion, and a drain that may still be called off (rule M5).
    """
    return isinstance(error, ClusterReadOnly) and error.role not in ("closed", "promoting")

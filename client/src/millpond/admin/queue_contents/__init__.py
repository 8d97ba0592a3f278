"""The `client.admin` methods for a work queue's messages, and their results. Each job has its module."""

from __future__ import annotations

from millpond.admin.queue_contents._changes import QueueChanges
from millpond.admin.queue_contents._deletion import QueueDeletion
from millpond.admin.queue_contents._description import (
    BlockedKey,
    QueueDescribing,
    QueueDescription,
    QueueWorker,
)
from millpond.admin.queue_contents._search import QueueMessage

__all__ = ["BlockedKey", "QueueContents", "QueueDescription", "QueueMessage", "QueueWorker"]


class QueueContents(QueueDescribing, QueueChanges, QueueDeletion):
    """Methods to inspect, cancel, purge and redrive the messages in work queues."""

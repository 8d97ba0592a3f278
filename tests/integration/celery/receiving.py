"""Consumes messages through kombu."""

from kombu import Consumer

from tests.support.waiting import WAIT_SECONDS


def receive(connection, queue, count, **options):
    """Consume this many messages, without settling them."""
    messages = []
    with Consumer(connection, [queue], on_message=messages.append, **options):
        while len(messages) < count:
            connection.drain_events(timeout=WAIT_SECONDS)
    return messages

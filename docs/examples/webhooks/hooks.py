"""Queues a customer's events, and has the handler that delivers them.

python hooks.py CUSTOMER EVENT...
"""

import os
import sys
from urllib.request import urlopen

import millpond.sync

PORT = os.environ.get("PORT", "8017")
RATE = 5  # requests per second for each customer


def publish(customer: str, events: list[str]) -> None:
    """Queue the events. The key is the customer."""
    with millpond.sync.connect() as client, client.producer() as producer:
        client.admin.create_topic("webhooks", exist_ok=True)
        client.admin.alter_queue("webhooks", "deliver", order="key", fair="key", retries=[600, 3600, 86_400])
        for event in events:
            producer.send("webhooks", event.encode(), key=customer.encode())


def deliver(message: millpond.Message[bytes, bytes]) -> None:
    """Post one event. If this raises, only this customer's later events wait for the retry."""
    if message.take_token(RATE, message.key):
        url = f"http://127.0.0.1:{PORT}/{message.key.decode()}"  # in a real service, from your database
        urlopen(url, data=message.value, timeout=10).close()


if __name__ == "__main__":
    publish(sys.argv[1], sys.argv[2:])

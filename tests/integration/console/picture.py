"""Takes the README's picture of the console, after a real cluster has had a small shop's traffic."""

from __future__ import annotations

import argparse
import logging
import math
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from playwright.sync_api import expect

from millpond.testing import LocalCluster
from tests.support.browser import Console, chromium
from tests.support.gateway import Gateway, running

PICTURE = Path(__file__).parents[3] / "docs/images/console.png"
QUEUES = {"emails": "mailer", "thumbnails": "resizer", "invoices": "accounting"}


def send_mail(message) -> None:
    if message.offset % 25 == 24:
        raise ConnectionRefusedError("mail.example.org:587 refuses connections")


@contextmanager
def working(client, topic: str, handler) -> Iterator[None]:
    with ThreadPoolExecutor(1) as thread, client.worker(topic, group=QUEUES[topic], retries=[]) as worker:
        thread.submit(worker.run, handler)
        yield


def open_shop(gateway: Gateway) -> None:
    for topic in ("orders", *QUEUES):
        gateway.ok("POST", "/v1/topics", {"name": topic, "partitions": 3})
    for topic, group in QUEUES.items():
        gateway.ok("POST", "/v1/queues", {"topic": topic, "group": group})


def run_shop(gateway: Gateway, seconds: float) -> None:
    """Some mails fail, nobody works on the invoices, and one group reads too slowly."""
    chance = random.Random(1)
    readers = [
        (gateway.ok("POST", "/subscribe", {"group": group, "topics": ["orders"]})["poll"], {"limit": limit})
        for group, limit in (("billing", 500), ("search-index", 500), ("analytics", 40))
    ]
    began = time.monotonic()
    while (elapsed := time.monotonic() - began) < seconds:
        size = round(60 + 35 * math.sin(elapsed / 11))
        for topic, share in (("orders", 1), ("emails", 2), ("thumbnails", 2), ("invoices", 10)):
            orders = [{"value": {"order": chance.randrange(10**6)}} for _ in range(size // share)]
            gateway.ok("POST", f"/v1/topics/{topic}/messages", orders)
        for poll, wanted in readers:
            wanted["done"] = gateway.ok("POST", poll, wanted)["done"]
        time.sleep(0.5)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=120, help="how long the traffic lasts")
    seconds = parser.parse_args().seconds
    logging.disable(logging.ERROR)  # the mails fail on purpose
    with LocalCluster() as cluster, running(cluster.bootstrap) as gateway, ExitStack() as stack:
        open_shop(gateway)
        client = stack.enter_context(cluster.sync_client())
        stack.enter_context(working(client, "emails", send_mail))
        stack.enter_context(working(client, "thumbnails", lambda _message: None))
        run_shop(gateway, seconds)
        console = Console(stack.enter_context(chromium()), gateway)
        page = console.open("/")
        expect(page.locator("figure canvas")).to_have_count(4)
        expect(page.locator(".spinner")).to_have_count(0)
        page.screenshot(path=PICTURE)
        console.close()


if __name__ == "__main__":
    main()

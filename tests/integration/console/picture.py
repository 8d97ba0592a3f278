"""Takes the pictures of the console on a real cluster: a job with steps for the home page, and for the manual
a whole run, and the overview after a small shop's traffic and during a failover.
"""

from __future__ import annotations

import argparse
import logging
import math
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import timedelta
from pathlib import Path

from playwright.sync_api import expect

from millpond.tasks import App, current
from millpond.testing import LocalCluster
from tests.integration.tasks.conftest import working as running_tasks
from tests.support.browser import Console, chromium
from tests.support.gateway import Gateway, running
from tests.support.waiting import block_until

IMAGES = Path(__file__).parents[3] / "docs/images"
DOWN_TO_THE_RUN = {"x": 0, "y": 0, "width": 1280, "height": 420}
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


@contextmanager
def new_cluster(brokers: int = 1) -> Iterator[tuple[LocalCluster, Gateway, Console]]:
    """Each picture has its own, so that it shows no warnings of the other."""
    with (
        LocalCluster(brokers) as cluster,
        running(cluster.bootstrap) as gateway,
        chromium() as browser,
        closing(Console(browser, gateway)) as console,
    ):
        yield cluster, gateway, console


def take_overview(cluster: LocalCluster, gateway: Gateway, console: Console, seconds: float) -> None:
    open_shop(gateway)
    with (
        cluster.sync_client() as client,
        working(client, "emails", send_mail),
        working(client, "thumbnails", lambda _message: None),
    ):
        run_shop(gateway, seconds)
        page = console.open("/")
        expect(page.locator("figure canvas")).to_have_count(4)
        expect(page.locator(".spinner")).to_have_count(0)
        page.set_viewport_size({"width": 1280, "height": 920})
        page.screenshot(path=IMAGES / "console.png")


def take_failover(cluster: LocalCluster, gateway: Gateway, console: Console) -> None:
    """The controller is killed while a shop writes."""
    gateway.ok("POST", "/v1/topics", {"name": "orders", "partitions": 12})
    page = console.open("/")
    for order in range(100):
        gateway.ok("POST", "/v1/topics/orders/messages", {"key": str(order), "value": {"order": order}})
        time.sleep(0.05)
    cluster.kill(gateway.ok("GET", "/v1/cluster/state")["controller"] - 1)
    expect(page.get_by_role("list", name="Events")).to_contain_text("was fenced")
    expect(page.locator(".attention").first).to_be_visible()
    expect(page.locator(".sidebar .badge")).to_be_visible()
    events = page.locator(".latest").bounding_box()
    page.screenshot(
        path=IMAGES / "failover.png", clip=DOWN_TO_THE_RUN | {"height": events["y"] + events["height"] + 14}
    )


def take_job(cluster: LocalCluster, console: Console) -> None:
    """An order is charged, has another job reserve its goods, and waits for an approval."""
    app = App("store", bootstrap=cluster.bootstrap, token=cluster.admin_token)

    def charge(prices: list[int]) -> int:
        return sum(prices)

    @app.task(name="store.reserve")
    def reserve(order: int) -> str:
        return f"shelf {order % 10}"

    @app.task(name="store.checkout")
    def checkout(order: int, prices: list[int]) -> None:
        job = current()
        job.step("charge", charge, prices)
        job.call("reserve", reserve.later(order))
        job.sleep("cool off", 2)
        job.wait("approved", str, timeout=timedelta(days=3, hours=1))

    with closing(app), running_tasks(app):
        job = checkout.using(id="order-17").enqueue(17, [1900, 3000])
        block_until(lambda: job.info().waits_for == "signal")
        page = console.open(f"/tasks/store/{job.id}")
        expect(page.locator("main")).to_contain_text("It waits for the signal 'approved'")
        expect(page.locator(".spinner")).to_have_count(0)
        page.screenshot(path=IMAGES / "tasks.png", clip=DOWN_TO_THE_RUN)


def take_run(cluster: LocalCluster, console: Console) -> None:
    """A trip is paid at the second try, has three children book its parts, and waits for its customer."""
    app = App("travel", bootstrap=cluster.bootstrap, token=cluster.admin_token)
    outages = {"payment", "hotel"}

    def ask(service: str, seconds: float) -> None:
        time.sleep(seconds)
        if service in outages:
            outages.remove(service)
            raise ConnectionError(f"the {service} service does not answer")

    @app.task(name="travel.book", retries=[0.5])
    def book(part: str) -> None:
        current().step("reserve", ask, part, 0.1 * len(part))
        current().step("confirm", ask, "mail", 0.3)

    @app.task(name="travel.trip")
    def trip() -> None:
        job = current()
        job.using(retries=[0.8]).step("charge", ask, "payment", 0.4)
        job.call_many("book", [book.later(part) for part in ("flight", "hotel", "car")])
        job.sleep("cool off", 1)
        job.receive_message("ask the customer", str, channel="chat")
        job.step("send tickets", ask, "mail", 0.5)

    with closing(app), running_tasks(app):
        job = trip.enqueue()
        block_until(lambda: job.info().waits_for == "message")
        time.sleep(1)  # the customer thinks
        job.send_message("chat", "yes")
        job.result()
        page = console.open(f"/tasks/travel/{job.id}")
        page.get_by_role("button", name="Open book").click()
        page.locator(".run-row", has_text="hotel").get_by_role("button", name="Open travel.book").click()
        expect(page.get_by_role("group", name="Run")).to_contain_text("confirm")
        page.mouse.move(0, 0)
        page.locator(".card:has(.run)").screenshot(path=IMAGES / "steps-run.png")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=120, help="how long the overview's traffic lasts")
    parser.add_argument("--only-job", action="store_true", help="leave the overview's pictures as they are")
    parser.add_argument("--only-failover", action="store_true", help="take only the picture of a failover")
    options = parser.parse_args()
    logging.disable(logging.ERROR)  # the mails fail on purpose
    if not options.only_job:
        with new_cluster(3) as (cluster, gateway, console):
            take_failover(cluster, gateway, console)
        if options.only_failover:
            return
        with new_cluster(3) as (cluster, gateway, console):
            take_overview(cluster, gateway, console, options.seconds)
    with new_cluster() as (cluster, _, console):
        take_job(cluster, console)
    with new_cluster() as (cluster, _, console):
        take_run(cluster, console)


if __name__ == "__main__":
    main()

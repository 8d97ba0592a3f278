"""What the console says about an app's jobs is about those jobs."""

import re
from contextlib import closing

import pytest
from playwright.sync_api import expect

from millpond.tasks import App, current
from tests.integration.console.looking import button, is_whole, link, rows, search
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until


@pytest.fixture
def app(cluster, name):
    # The overview lists only the first apps by name.
    found = App(f"0-{name}", bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=WAIT_SECONDS)
    with closing(found):
        yield found


def test_unfinished_jobs_include_those_that_wait_without_a_message(console, app):
    @app.task(name="ship", order="{customer}")
    def ship(customer: str, number: int) -> None: ...

    for number in range(12):
        ship.enqueue("anna", number)
    ship.using(delay=3600).enqueue("ben", 0)
    page = console.open("/")
    row = page.get_by_role("table", name="apps").locator("tr", has_text=app.name)
    expect(row.locator('td[data-label="Unfinished jobs"]')).to_have_text("13")


def test_failed_jobs_are_explained_by_their_own_error(console, app):
    @app.task(name="flaky", retries=[3600])
    def flaky() -> None:
        raise ConnectionError("the mail server is down")

    @app.task(name="broken", retries=0)
    def broken() -> None:
        raise KeyError("sku")

    with working(app):
        jobs = [*(flaky.enqueue() for _ in range(4)), broken.enqueue(), broken.enqueue()]
        block_until(lambda: [job.info().state for job in jobs] == ["retrying"] * 4 + ["failed"] * 2)
    page = console.open(f"/?attention=all&problems.q={app.name}")
    cause = rows(page, "2 failed jobs").locator('td[data-label="Cause"]')
    expect(cause).to_contain_text("2 of the latest 2 failed with: KeyError")


def test_dead_letters_are_not_explained_by_purged_ones(console, gateway):
    topic = gateway.topic()
    for key, count in (("ben", 1), ("anna", 25)):
        gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"key": key, "value": "v"}] * count)
        for _ in range(count):
            (message,) = gateway.ok(
                "POST", f"/v1/queues/{topic}/receive", {"group": "g", "max": 1, "wait": 30}
            )["messages"]
            outcome = {"receipt": message["receipt"], "outcome": "reject", "reason": f"{key} has no card"}
            gateway.ok("POST", "/v1/queues/settle", [outcome])
    block_until(lambda: len(gateway.ok("GET", f"/v1/queues/{topic}/search?group=g")["messages"]) == 26)
    gateway.ok("POST", f"/v1/queues/{topic}/bulk?group=g&action=purge&key=anna")
    page = console.open(f"/?attention=all&problems.q={topic}")
    expect(rows(page, "1 dead letter")).to_contain_text("ben has no card")


def test_the_table_of_jobs_has_room_for_arguments_and_buttons(console, app):
    @app.task(name="shop.billing.tasks.send_monthly_invoice", retries=[3600])
    def send(customer: str, invoice: int, address: str) -> None:
        raise ConnectionError("the mail server at mail.example.com has refused the connection")

    with working(app):
        job = send.enqueue("customer-1042", 20_260_117, "accounts@mueller.example.com")
        block_until(lambda: job.info().state == "retrying")
    page = console.open(f"/tasks/{app.name}")
    expect(button(rows(page), "Cancel job")).to_be_visible()
    console.check("jobs-with-buttons")
    assert is_whole(page.locator("main .table"))
    assert is_whole(page.locator("main .preview", has_text="accounts@mueller"))


def test_a_message_is_offered_only_to_a_job_that_has_asked_for_one(console, app):
    @app.task(name="naps")
    def naps() -> None:
        current().sleep("nap", 3600)

    with working(app):
        job = naps.enqueue()
        block_until(lambda: job.info().is_waiting)
    page = console.open(f"/tasks/{app.name}/{job.id}")
    expect(button(page, "Cancel job")).to_be_visible()
    expect(button(page, "Send message")).to_have_count(0)


def test_the_counts_of_the_states_follow_the_filters(console, app):
    @app.task(name="mail")
    def mail(customer: str) -> None: ...

    for customer in ("anna", "anna", "ben"):
        mail.enqueue(customer)
    mail.using(delay=3600).enqueue("ben")
    page = console.open(f"/tasks/{app.name}")
    states = page.get_by_role("navigation", name="States")
    counts = states.get_by_role("link").filter(has_text=re.compile("[1-9]"))
    expect(counts).to_have_text(["Delayed 1", "Queued 3"])
    search(page, "anna")
    expect(counts).to_have_text(["Queued 2"])
    page.goto(f"/#/tasks/{app.name}?field=customer%3Dben")
    expect(counts).to_have_text(["Delayed 1", "Queued 1"])


def test_the_overview_leads_to_paused_order_values(console, gateway, app):
    @app.task(name="book", order="{account}", on_failed="pause", retries=0)
    def book(account: str) -> None:
        raise KeyError(account)

    with working(app):
        job = book.enqueue("ann")
        block_until(lambda: job.info().state == "failed")
    gateway.ok("POST", f"/v1/apps/{app.name}/pause?order=bob")
    page = console.open(f"/?attention=all&problems.q={app.name}")
    link(page, f"App {app.name} has 2 paused order values.").click()
    expect(rows(page)).to_contain_text(["ann", "bob"])

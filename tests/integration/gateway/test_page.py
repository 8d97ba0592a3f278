"""The page at `/` in a real browser, on a desktop and on a telephone."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator

import pytest

from tests.support.gateway import Gateway

api = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
ALONE = ("--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic")
"""Nothing is to be asked of other machines."""
TELEPHONE = {"width": 390, "height": 844}
MARKUP = "<img src=x onerror=alert(1)><script>alert(2)</script>"


@pytest.fixture(scope="module")
def browser() -> Iterator[api.Browser]:
    if CHROMIUM is None:
        pytest.skip("there is no Chromium on the path")
    with api.sync_playwright() as playwright:
        found = playwright.chromium.launch(executable_path=CHROMIUM, args=ALONE)
        yield found
        found.close()


@pytest.fixture
def page(browser: api.Browser, gateway: Gateway) -> Iterator[api.Page]:
    """A page that has nothing to complain about."""
    found = browser.new_page(base_url=f"http://{gateway.address}")
    troubles: list[str] = []
    found.on("console", lambda message: troubles.append(message.text) if message.type == "error" else None)
    found.on("pageerror", lambda error: troubles.append(str(error)))
    found.on("dialog", lambda dialog: troubles.append(dialog.message))
    yield found
    found.close()
    assert troubles == []


def test_messages_are_read_and_sent_and_stay_texts(page: api.Page, gateway: Gateway):
    topic = gateway.topic()
    number = "12345678901234567890.10"
    messages = b'[{"value": {"n": %s}}, {"key": "k", "value": "%s"}]' % (number.encode(), MARKUP.encode())
    gateway.ok("POST", f"/v1/topics/{topic}/messages", messages, Content_Type="application/json")
    joined = gateway.ok("POST", "/subscribe", {"group": f"of-{topic}", "topics": [topic]})
    gateway.ok("POST", joined["poll"], {"wait": 30})
    page.goto("/")
    api.expect(page.locator("#groups tr", has_text=f"of-{topic}")).to_contain_text("2 messages")
    page.get_by_role("button", name=topic).click()
    found = page.locator("#found")
    api.expect(found).to_contain_text(MARKUP)
    api.expect(found).to_contain_text(number)
    assert page.locator("#found img, #found script").count() == 0
    page.get_by_label("value").fill("from the page")
    page.get_by_role("button", name="Send").click()
    api.expect(page.locator("#sent")).to_have_text("is in partition 0, at offset 2")
    api.expect(found.locator("tbody tr").first).to_contain_text("from the page")
    page.get_by_label("from").select_option("offset")
    page.locator("input[name=offset]").fill("1")
    page.get_by_role("button", name="Show").click()
    api.expect(found.locator("tbody tr")).to_have_count(2)


def test_a_queue_is_paused_and_a_dead_letter_retried(page: api.Page, gateway: Gateway):
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages", {"value": "job"})
    take = {"group": "mailer", "wait": 30}
    (job,) = gateway.ok("POST", f"/v1/queues/{topic}/receive", take)["messages"]
    reject = {"receipt": job["receipt"], "outcome": "reject", "reason": "no such address"}
    gateway.ok("POST", "/v1/queues/settle", [reject])
    page.goto("/")
    queue = page.locator("#queues tr", has_text=topic)
    api.expect(queue).to_contain_text("no such address", timeout=30_000)
    queue.get_by_role("button", name="Pause").click()
    api.expect(queue).to_contain_text("paused")
    queue.get_by_role("button", name="Resume").click()
    api.expect(queue).not_to_contain_text("paused")
    queue.get_by_role("button", name="1", exact=True).click()
    letter = page.locator("#letter tbody tr")
    api.expect(letter).to_contain_text("job")
    letter.get_by_role("button", name="Retry").click()
    api.expect(letter).to_contain_text("is with the workers")
    (again,) = gateway.ok("POST", f"/v1/queues/{topic}/receive", take)["messages"]
    assert again["value"] == "job"


def test_it_fits_on_a_telephone(page: api.Page, gateway: Gateway):
    topic = gateway.topic(partitions=2)
    gateway.ok("POST", f"/v1/topics/{topic}/messages", {"value": "x" * 500, "key": "k" * 60})
    page.set_viewport_size(TELEPHONE)
    page.goto(f"/#{topic}")
    api.expect(page.locator("#found")).to_contain_text("x" * 500)
    for path in ("", "/docs"):
        if path:
            page.goto(path)
            api.expect(page.locator("summary").first).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth") <= TELEPHONE["width"]


def test_calls_can_be_tried_in_the_documentation(page: api.Page, gateway: Gateway):
    topic = gateway.topic()
    page.goto("/docs")
    route = page.locator("details", has_text="Write one message.")
    route.locator("summary").click()
    route.locator("label", has_text="Idempotency-Key").locator("input").fill("a-name")
    route.locator("textarea").fill(json.dumps({"topic": topic, "value": "tried"}))
    route.get_by_role("button", name="Try it").click()
    api.expect(route.locator("pre").last).to_contain_text('{"partition":0,"offset":0}')

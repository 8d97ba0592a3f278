"""The page of one key of a work queue, and the lists of blocked and paused keys."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from tests.integration.console.looking import button, dialog, is_whole, link, rows, tab
from tests.integration.console.queues import Queue


@pytest.fixture
def queue(gateway):
    made = Queue(gateway)
    gateway.ok("PATCH", f"/v1/queues/{made.topic}", {"order": "key", "on_dead": "pause"})
    return made


def block(queue, keys, each=1, **outcome):
    """Send `each` messages for every key, and fail the first."""
    sent = [{"key": key, "value": n} for n in range(each) for key in keys]
    queue.gateway.ok("POST", f"/v1/topics/{queue.topic}/messages", sent)
    outcome = outcome or {"outcome": "nack", "delay": 3600}
    outcomes = [
        {"receipt": it["receipt"], "reason": "HTTPError: 503"} | outcome for it in queue.take(len(keys))
    ]
    queue.gateway.ok("POST", "/v1/queues/settle", outcomes)
    queue.until(waiting=each * len(keys), blocked_keys=len(keys))


def test_every_action_on_the_page_of_a_key_concerns_only_that_key(console, queue):
    block(queue, ["acme/eu", "zenith"], each=3)
    page = console.open(queue.view)
    link(page, "acme/eu").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("acme/eu")
    expect(rows(page)).to_have_count(3)
    expect(page.get_by_role("main")).not_to_contain_text("1970")
    console.check("queue-key")
    tab(page, "Ready").click()
    tab(page, "Waiting").click()
    expect(rows(page)).to_have_count(3)

    button(page, "Retry now").click()
    queue.until(blocked_keys=1, waiting=3)
    button(page, "Pause").click()
    queue.until(paused_keys=1, paused=False, waiting=6)
    button(page, "Purge key").click()
    button(dialog(page), "Purge 3 messages").click()
    queue.until(waiting=3, ready=0, blocked_keys=1)
    button(page, "Resume").click()
    queue.until(paused_keys=0)
    button(page, "Erase key").click()
    expect(dialog(page)).to_contain_text("3 records")
    dialog(page).get_by_label("To confirm").fill(queue.topic)
    button(dialog(page), "Erase key").click()
    expect(dialog(page)).to_be_hidden()
    erase = f"/v1/topics/{queue.topic}/erase", {"keys": ["acme/eu", "zenith"], "dry_run": True}
    assert queue.gateway.ok("POST", *erase)["records"] == 3


def test_a_failed_message_that_holds_a_binary_key_is_skipped(console, queue):
    block(queue, [{"base64": "/w=="}], each=2, outcome="reject")
    page = console.open(f"{queue.view}?tab=blocked")
    rows(page).get_by_role("link").click()
    button(page, "Skip message").click()
    button(dialog(page), "Skip message").click()
    queue.until(dead=1, ready=1, blocked_keys=0)


def test_two_people_who_confirm_one_skip_skip_one_message(console, queue):
    block(queue, ["ledger"], each=3, outcome="reject")
    first, second = pages = [console.open(f"{queue.view}/key/ledger") for _ in range(2)]
    for page in pages:
        button(page, "Skip message").click()
    button(dialog(first), "Skip message").click()
    (following,) = queue.take(1)
    queue.gateway.ok("POST", "/v1/queues/settle", [{"receipt": following["receipt"], "outcome": "reject"}])
    queue.until(dead=1, waiting=2, blocked_keys=1)
    button(dialog(second), "Skip message").click()
    expect(dialog(second).get_by_role("alert")).to_be_visible()
    queue.until(dead=1, waiting=2, blocked_keys=1)


def test_a_second_resume_keeps_the_failed_message(console, queue):
    block(queue, ["ledger"], each=2, outcome="reject")
    queue.gateway.ok("POST", f"/v1/queues/{queue.topic}/pause?key=ledger")
    page = console.open(f"{queue.view}/key/ledger")

    def resume_first(route):
        queue.gateway.ok("POST", f"/v1/queues/{queue.topic}/resume?key=ledger")
        route.continue_()

    page.route("**/resume?*", resume_first)
    button(page, "Resume").click()
    expect(page.locator(".toast")).to_be_visible()
    expect(button(page, "Skip message")).to_be_visible()
    queue.until(dead=0, waiting=2, paused_keys=0, blocked_keys=1)


def test_retry_now_says_that_a_paused_key_does_not_run(console, queue):
    block(queue, ["acme"])
    queue.gateway.ok("POST", f"/v1/queues/{queue.topic}/pause?key=acme")
    page = console.open(f"{queue.view}/key/acme")
    expect(button(page, "Resume")).to_be_visible()
    button(page, "Retry now").click()
    expect(page.locator(".toast")).to_contain_text("paused")
    expect(page.locator(".toast")).not_to_contain_text("Retrying")


def test_all_blocked_keys_are_listed_and_a_key_without_messages_is_paused(console, queue):
    block(queue, [f"customer-{n}" for n in range(60)])
    page = console.open(queue.view)
    expect(page.locator(".title .badge.warn")).to_contain_text("60")
    link(page, "Show all 60").click()
    expect(rows(page)).to_have_count(50)
    button(page, "Next").click()
    expect(rows(page)).to_have_count(10)
    page.get_by_label("Open a key").fill("newcomer")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_contain_text("newcomer")
    button(page, "Pause").click()
    queue.until(paused_keys=1, paused=False)
    page.go_back()
    tab(page, "Paused keys").click()
    expect(rows(page)).to_contain_text("newcomer")
    button(rows(page), "Resume").click()
    queue.until(paused_keys=0)


def test_the_buttons_of_waiting_messages_are_whole_at_1280_pixels_and_below(console, queue):
    block(queue, ["customer-7f3a9c2e-51b4-4d08-9e6a-0c1d2e3f4a5b"], each=2)
    page = console.open(f"{queue.view}?tab=waiting")
    expect(rows(page)).to_have_count(2)
    console.check("ordered-waiting")
    assert is_whole(page.locator("main .table"))
    page.set_viewport_size({"width": 1000, "height": 800})
    expect(button(rows(page).first, "Purge")).to_be_in_viewport(ratio=1)


def test_the_overview_does_not_give_a_paused_key_the_age_of_another(console, queue):
    block(queue, ["older"])
    queue.gateway.ok("POST", f"/v1/queues/{queue.topic}/pause?key=idle")
    page = console.open(f"/?attention=all&problems.q={queue.topic}")
    expect(rows(page, "1 paused key").locator('td[data-label="Cause"]')).to_be_empty()

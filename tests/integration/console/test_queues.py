"""The views of work queues."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

import millpond.sync
from millpond.tracing import Tracing
from tests.integration.console.looking import (
    BINARY,
    FOREIGN,
    LONG,
    MARKUP,
    READER,
    button,
    changing_buttons,
    dialog,
    elements_from_markup,
    link,
    rows,
    search,
    tab,
)
from tests.integration.console.queues import Queue
from tests.support.waiting import block_until

AWKWARD_REASON = f"ValueError: {MARKUP} {FOREIGN} {LONG}" + "\nanother line" * 30


@pytest.fixture
def queue(gateway):
    return Queue(gateway)


@pytest.fixture
def failing_queue(queue):
    """A queue with two kinds of dead letters, and messages in each other state."""
    reasons = [f"SMTPError: mailbox {number} is full" for number in (17, 18, 19)]
    queue.fail([*reasons, AWKWARD_REASON], [{"to": "ann@example.org"}, MARKUP, FOREIGN, BINARY])
    queue.fail(["TimeoutError: no answer"], ["later"], outcome="nack", delay=3600)
    queue.send(["held", "first", LONG])
    queue.take(1)
    queue.until(dead=4, waiting=1, leased=1, ready=2)
    return queue


def test_each_state_has_its_list_and_awkward_data_stays_text(console, failing_queue):
    page = console.open("/queues")
    search(page, failing_queue.topic)
    expect(rows(page)).to_have_count(1)
    console.check("queues")
    link(page, failing_queue.topic).click()
    expect(page.locator("main")).to_contain_text("retained")
    console.check("queue")
    for name, count, text in (("Ready", 2, "first"), ("Leased", 1, "held"), ("Waiting", 1, "no answer")):
        tab(page, name).click()
        expect(rows(page, text)).to_have_count(1)
        expect(rows(page)).to_have_count(count)
    tab(page, "Dead").click()
    expect(rows(page)).to_have_count(4)
    console.check("queue-dead")
    rows(page, "ValueError").get_by_role("link").click()
    expect(page.get_by_label("Reason")).to_contain_text(f"{MARKUP} {FOREIGN} {LONG}")
    expect(page.locator("main")).to_contain_text("failed permanently")
    expect(elements_from_markup(page)).to_have_count(0)
    console.check("queue-message")
    page.go_back()
    expect(rows(page)).to_have_count(4)


def test_all_of_sixty_dead_letters_can_be_seen(console, queue):
    values = [f"mail-{number:02}" for number in range(60)]
    queue.fail(["no such address"] * 60, values)
    queue.until(dead=60)
    page = console.open(f"{queue.view}?tab=dead")
    expect(rows(page)).to_have_count(50)
    seen = re.findall(r"mail-\d\d", page.inner_text("main"))
    button(page, "Next").click()
    expect(rows(page)).to_have_count(10)
    assert sorted(seen + re.findall(r"mail-\d\d", page.inner_text("main"))) == values


def test_failures_are_grouped_and_one_group_is_retried_after_a_question(console, failing_queue):
    page = console.open(f"{failing_queue.view}?tab=failures")
    expect(rows(page)).to_have_count(2)
    console.check("queue-failures")
    link(rows(page, "SMTPError"), "3").click()
    expect(rows(page, "is full")).to_have_count(3)
    expect(rows(page)).to_have_count(3)
    button(page, "Retry matching").click()
    confirm = button(dialog(page), "Retry 3 dead letters")
    expect(confirm).to_be_enabled()
    failing_queue.until(dead=4)
    confirm.click()
    failing_queue.until(dead=1, ready=5)
    expect(rows(page)).to_have_count(0)


def test_purging_takes_only_one_message_or_those_of_the_filter(console, failing_queue):
    page = console.open(f"{failing_queue.view}?tab=dead")
    button(rows(page, "ValueError"), "Purge").click()
    button(dialog(page), "Purge 1 dead letter").click()
    failing_queue.until(dead=3)
    tab(page, "Ready").click()
    expect(rows(page, "first")).to_have_count(1)
    search(page, "first")
    button(page, "Purge matching").click()
    expect(dialog(page)).to_contain_text("cannot be undone")
    console.check("queue-purge")
    failing_queue.send(["first, but after the question"])
    button(dialog(page), "Purge 1 message").click()
    expect(page.get_by_text("1 message purged.")).to_be_visible()
    assert [each["value"] for each in failing_queue.take(2)] == [LONG, "first, but after the question"]


def test_a_message_shows_the_steps_of_its_recorded_trace(console, cluster, client, queue):
    options = {"token": cluster.admin_token, "tracing": Tracing(sample=1.0)}
    with millpond.sync.connect(cluster.bootstrap, **options) as traced, traced.producer() as producer:
        producer.send(queue.topic, b"followed")
    block_until(lambda: client.admin.list_traces(topic=queue.topic))
    page = console.open(f"{queue.view}?tab=ready")
    rows(page, "followed").get_by_role("link").click()
    expect(page.get_by_role("table", name="Steps")).to_contain_text("publish")
    console.check("queue-trace")


def test_a_queue_is_paused_and_resumed(console, queue):
    page = console.open(queue.view)
    button(page, "Pause").click()
    queue.until(paused=True)
    button(page, "Resume").click()
    queue.until(paused=False)


def test_a_reader_sees_dead_letters_and_no_button_that_changes_them(console, failing_queue):
    page = console.open(f"{failing_queue.view}?tab=dead", token=console.token(*READER))
    expect(rows(page)).to_have_count(4)
    expect(changing_buttons(page)).to_have_count(0)
    tab(page, "Failures").click()
    expect(rows(page)).to_have_count(2)
    expect(changing_buttons(page)).to_have_count(0)
    link(page, "SMTPError").click()
    expect(page.get_by_label("Reason")).to_contain_text("is full")
    expect(changing_buttons(page)).to_have_count(0)


def test_waiting_messages_are_retried_now_and_finished_ones_replayed(console, failing_queue):
    page = console.open(failing_queue.view)
    button(page, "Retry now").click()
    failing_queue.until(waiting=0, ready=3)
    button(page, "Replay").click()
    expect(button(dialog(page), "Replay")).to_be_disabled()
    dialog(page).get_by_label("Sent since").fill("2020-01-01T00:00")
    expect(dialog(page)).to_contain_text("4 messages again, including any that were purged or dead-lettered")
    button(dialog(page), "Replay").click()
    failing_queue.until(ready=7)


def test_one_blocked_key_is_retried_now_and_another_one_purged(console, queue):
    queue.gateway.ok("PATCH", f"/v1/queues/{queue.topic}", {"order": "key"})
    sent = [{"key": key, "value": 1} for key in ("acme", "zenith", "zenith-2")]
    queue.gateway.ok("POST", f"/v1/topics/{queue.topic}/messages", sent)
    queue.gateway.ok(
        "POST",
        "/v1/queues/settle",
        [
            {"receipt": each["receipt"], "outcome": "nack", "delay": 3600, "reason": "503"}
            for each in queue.take(3)
        ],
    )
    queue.until(waiting=3)
    page = console.open(queue.view)
    button(page.get_by_role("row").filter(has_text="acme"), "Retry now").click()
    queue.until(waiting=2, ready=1)
    page.get_by_role("link", name="zenith", exact=True).click()
    button(page, "Purge all").click()
    expect(dialog(page)).to_contain_text("with the key “zenith”")
    button(dialog(page), "Purge 1 message").click()
    queue.until(waiting=1, ready=1)


def test_the_question_about_similar_failures_names_their_rule_and_their_different_messages(console, queue):
    customers = ["Acme"] * 15 + ["Müller"] * 2
    queue.fail([f"LookupError: no account for customer '{each}'" for each in customers], customers)
    queue.until(dead=17)
    page = console.open(f"{queue.view}?tab=failures")

    def ask(label):
        button(page, label).click()
        expect(dialog(page)).to_contain_text("any LookupError with the same first line, ignoring numbers")
        expect(dialog(page)).to_contain_text("Their messages differ:")
        expect(dialog(page).locator(".reason span")).to_have_text(
            [re.compile(r"^15 . no account .*'Acme'"), re.compile(r"^2 . no account .*'Müller'")]
        )

    expect(rows(page)).to_contain_text("The messages differ")
    ask("Purge")
    console.check("queue-purge-similar")
    button(dialog(page), "Cancel").click()
    link(page, "LookupError").click()
    ask("Retry all similar")
    page.go_back()
    link(rows(page), "17").click()
    ask("Retry matching")


def test_the_question_gives_examples_without_counts_if_there_are_many_messages(console, queue):
    queue.fail([f"KeyError: {number}" for number in range(12)], ["x"] * 12)
    queue.until(dead=12)
    page = console.open(f"{queue.view}?tab=failures")
    button(page, "Purge").click()
    expect(dialog(page)).to_contain_text("Their messages differ, for example:")
    expect(dialog(page).locator(".reason span")).to_have_text([re.compile(r"^\d+$")] * 5)


@pytest.mark.parametrize("narrowing", ["field=to%3Dnobody", "failure=0000", "messages.q=nobody"])
def test_a_filter_without_hits_does_not_deny_the_dead_letters(console, queue, narrowing):
    queue.fail(["no such address"], [{"to": "ann"}])
    queue.until(dead=1)
    page = console.open(f"{queue.view}?tab=dead&{narrowing}")
    expect(page.locator(".empty")).to_have_text("Nothing matches the filter.")

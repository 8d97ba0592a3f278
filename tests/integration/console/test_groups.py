"""The views of consumer groups."""

from __future__ import annotations

import re
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from tests.integration.console.looking import (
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
from tests.support.waiting import block_until

HOUR_MS = 3_600_000


@pytest.fixture
def group(gateway):
    """A group with one member. It has read 5 records of partition 0, and not the 3 after them."""
    topic = gateway.topic(partitions=2)
    name, path = f"{topic} {MARKUP}/{FOREIGN}{LONG[:100]}", f"/v1/topics/{topic}/messages"
    now_ms = round(1000 * time.time())
    gateway.ok("POST", path, [{"value": "read", "partition": 0, "timestamp": now_ms - 5 * HOUR_MS}] * 5)
    poll = gateway.ok("POST", "/subscribe", {"group": name, "topics": [topic], "timeout": 600})["poll"]
    member = poll.removesuffix("/poll")
    polled = gateway.ok("POST", poll, {"wait": 20})
    assert len(polled["messages"]) == 5
    gateway.ok("POST", f"{member}/commit", {"done": polled["done"]})
    gateway.ok("POST", path, [{"value": "unread", "partition": 0, "timestamp": now_ms - 2 * HOUR_MS}] * 3)
    yield SimpleNamespace(name=name, topic=topic, member=member, view=f"/groups/{quote(name, safe='')}")
    gateway.call("DELETE", member)


def test_a_group_shows_its_members_and_its_lag_in_records_and_time(console, group):
    page = console.open("/groups")
    search(page, group.topic)
    expect(rows(page)).to_have_count(1)
    expect(rows(page).locator("td").nth(1)).to_have_text("3")
    console.check("groups")
    link(page, group.name).click()
    expect(page.get_by_role("heading", level=1)).to_contain_text(group.name)
    cells = rows(page).first.locator("td")
    expect(cells.nth(3)).to_have_text("5")
    expect(cells.nth(5)).to_have_text("3")
    expect(cells.nth(6)).to_have_text(re.compile(r"[\d.]+ m?s"))  # since their arrival, not their timestamps
    expect(elements_from_markup(page)).to_have_count(0)
    console.check("group")
    tab(page, "Members").click()
    expect(rows(page, f"{group.topic}-0, {group.topic}-1")).to_have_count(1)
    expect(rows(page)).to_contain_text(socket.gethostname())
    button(page, "Reset offsets").click()
    expect(dialog(page)).to_contain_text("The group will read")
    expect(button(dialog(page), "Reset")).to_be_enabled()


def test_a_running_group_is_repaired_from_its_page(console, gateway, client):
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": it} for it in ("a", MARKUP, "b")])
    handled = []

    def handle(record):
        if record.offset == 1:
            raise ValueError(record.value.decode())
        handled.append(record.offset)

    with ThreadPoolExecutor(1) as threads, client.consumer(topic, group=topic) as consumer:
        threads.submit(consumer.run, handle, retries=0)
        page = console.open("/")
        link(page, f"Group {topic} has 1 stuck partition.").click()
        expect(page.get_by_role("alert")).to_contain_text(f"ValueError: {MARKUP}")
        expect(elements_from_markup(page)).to_have_count(0)
        console.check("group-failure")
        button(page, "Skip offset 1").click()
        button(dialog(page), "Skip record").click()
        block_until(lambda: handled == [0, 2])
        button(page, "Reset offsets").click()
        button(dialog(page), "Reset").click()
        block_until(lambda: handled == [0, 2, 0, 2])
        button(page, "Pause").click()
        expect(button(page, "Resume")).to_be_visible()
        assert client.admin.describe_group(topic).state == "paused"
        tab(page, "Skips").click()
        button(page, "Remove skip").click()
        block_until(lambda: client.admin.describe_group(topic).offsets[0].skipped == ())
        button(page, "Resume").click()
        expect(button(page, "Pause")).to_be_visible()
        expect(console.open("/brokers?tab=events").get_by_role("list", name="Events")).to_contain_text(
            f"resumed group {topic}"
        )


def test_offsets_are_reset_as_the_preview_says_and_not_before(console, gateway, client, group):
    def committed():
        return client.admin.describe_group(group.name).offsets[0].committed

    gateway.ok("DELETE", group.member)
    page = console.open(group.view)
    button(page, "Reset offsets").click()
    form = dialog(page)
    expect(form).to_contain_text("read 5 records again, and skip 0 records")
    form.get_by_label("Move to").select_option("End")
    expect(form).to_contain_text("read 0 records again, and skip 3 records")
    form.get_by_label("Move to").select_option("Timestamp")
    form.get_by_label("Time", exact=True).fill("2001-02-03T04:05")
    expect(form).to_contain_text("read 5 records again")
    form.get_by_label("Move to").select_option("Relative offset")
    expect(button(form, "Reset")).to_be_disabled()
    form.get_by_label("Records").fill("-2")
    expect(form).to_contain_text("read 2 records again")
    console.check("group-reset")
    assert committed() == 5
    button(form, "Reset").click()
    expect(rows(page).first.locator("td").nth(3)).to_have_text("3")
    assert committed() == 3
    console.expect_refusal(404)  # a refresh may still ask for the group
    button(page, "Delete").click()
    expect(dialog(page)).to_contain_text("2 partitions")
    button(dialog(page), "Delete group").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Groups")
    assert group.name not in [each.group for each in client.admin.list_groups()]


def test_a_reset_to_the_end_skips_no_more_than_its_preview_said(console, gateway, client, group):
    gateway.ok("DELETE", group.member)
    page = console.open(group.view)
    button(page, "Reset offsets").click()
    dialog(page).get_by_label("Move to").select_option("End")
    expect(dialog(page)).to_contain_text("skip 3 records")
    with page.expect_request_finished(lambda request: request.method == "POST"):
        pass  # the next refresh is a second away
    page.evaluate("Object.defineProperty(document, 'hidden', { value: true })")  # which stops refreshes
    first = client.admin.describe_group(group.name).offsets[0]
    gateway.ok("POST", f"/v1/topics/{first.topic}/messages", {"value": "late", "partition": first.partition})
    button(dialog(page), "Reset").click()
    expect(dialog(page)).to_have_count(0)
    assert sum(each.lag_records for each in client.admin.describe_group(group.name).offsets) == 1


def test_an_open_reset_dialog_follows_the_group(console, gateway, group):
    page = console.open(group.view)
    button(page, "Reset offsets").click()
    expect(dialog(page)).to_contain_text("read 5 records again")
    polled = gateway.ok("POST", f"{group.member}/poll", {"wait": 20})
    gateway.ok("POST", f"{group.member}/commit", {"done": polled["done"]})
    expect(dialog(page)).to_contain_text("read 8 records again")


def test_a_reset_shows_and_moves_the_priorities_too(console, gateway, client, group):
    gateway.ok("DELETE", group.member)
    gateway.ok("POST", f"/v1/topics/{group.topic}/messages", {"value": "urgent", "priority": "high"})
    page = console.open(group.view)
    button(page, "Reset offsets").click()
    dialog(page).get_by_label("Move to").select_option("End")
    expect(dialog(page)).to_contain_text("skip 4 records")
    for name in (group.topic, f"{group.topic}.high"):
        expect(dialog(page)).to_contain_text(f"{name}-0")
    button(dialog(page), "Reset").click()
    expect(dialog(page)).to_have_count(0)
    assert {each.lag_records for each in client.admin.describe_group(group.name).offsets} == {0}


def test_a_reader_can_neither_reset_nor_delete(console, gateway, group):
    gateway.ok("DELETE", group.member)
    page = console.open(group.view, token=console.token(*READER))
    expect(rows(page)).to_have_count(2)
    expect(changing_buttons(page)).to_have_count(0)


def test_a_topic_names_the_groups_and_queues_that_read_it(console, gateway, group):
    gateway.ok("POST", "/v1/queues", {"topic": group.topic, "group": "archiver"})
    page = console.open(f"/topics/{group.topic}")
    tab(page, "Consumers").click()
    expect(rows(page, "archiver").locator("td").nth(2)).to_have_text("8")
    expect(link(page, group.name)).to_be_visible()
    console.check("topic-readers")


def test_the_question_before_deleting_a_topic_names_its_groups_and_unfinished_messages(
    console, gateway, group
):
    gateway.ok("POST", "/v1/queues", {"topic": group.topic, "group": "archiver"})
    page = console.open(f"/topics/{group.topic}?tab=readers")
    expect(rows(page, "archiver").locator("td").nth(2)).to_have_text("8")
    expect(rows(page, FOREIGN).locator("td").nth(1)).to_have_text("3")
    button(page, "Delete").click()
    expect(dialog(page)).to_contain_text(f"Group {group.name} has 1 member and 3 unread records.")
    expect(dialog(page)).to_contain_text("Queue archiver has 0 workers and 8 unfinished messages.")
    console.check("topic-delete")
    page = console.open(f"/topics/{group.topic}", token=console.token(f"administer topic:{group.topic}"))
    button(page, "Delete").click()
    expect(dialog(page)).to_contain_text("This deletes 8 messages")
    expect(dialog(page)).not_to_contain_text(FOREIGN)


def test_a_key_is_erased_on_the_page_of_its_topic_and_the_lag_is_then_an_estimate(console, gateway):
    topic = gateway.topic(partitions=1)
    gateway.ok(
        "POST", f"/v1/topics/{topic}/messages", [{"key": key, "value": 1} for key in ("ann", "bob", "ann")]
    )
    poll = gateway.ok("POST", "/subscribe", {"group": topic, "topics": [topic]})["poll"]
    assert gateway.ok("POST", poll, {"wait": 20})["messages"]
    gateway.ok("DELETE", poll.removesuffix("/poll"))
    gateway.ok("POST", f"/v1/groups/{topic}/offsets", {"topic": topic, "to": "beginning"})
    page = console.open(f"topics/{topic}")
    button(page, "Erase a key").click()
    dialog(page).get_by_label("Key", exact=True).fill("ann")
    button(dialog(page), "Count its records").click()
    expect(dialog(page)).to_contain_text("2 records")
    dialog(page).get_by_label("To confirm").fill(topic)
    button(dialog(page), "Erase key").click()
    expect(dialog(page)).to_be_hidden()
    left = gateway.ok("POST", f"/v1/topics/{topic}/erase", {"keys": ["ann", "bob"], "dry_run": True})
    assert (left["by_key"], left["unmatched"]) == ({"ann": 0, "bob": 1}, ["ann"])
    tab(page, "Consumers").click()
    expect(rows(page).first).to_contain_text("≈3")
    rows(page).first.get_by_role("link").first.click()
    expect(page.get_by_role("heading", level=1)).to_have_text(topic)
    expect(page.get_by_text("≈3")).to_have_count(2)

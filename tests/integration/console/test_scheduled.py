"""The view of scheduled messages."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

from tests.integration.console.looking import (
    BINARY,
    FOREIGN,
    MARKUP,
    READER,
    button,
    changing_buttons,
    dialog,
    elements_from_markup,
    is_whole,
    rows,
    search,
)

AWKWARD_ID = f"{MARKUP}/{FOREIGN}?#"


@pytest.fixture
def with_schedules(gateway):
    name = gateway.topic()
    messages = [
        {
            "id": "yearly-report",
            "cron": "0 3 1 1 *",
            "timezone": "Europe/Berlin",
            "value": {"report": "sales"},
        },
        {
            "id": "reminder",
            "delay": 43_200,
            "key": "anna",
            "value": "pay the invoice",
            "headers": {"tenant": FOREIGN},
        },
        {"id": AWKWARD_ID, "delay": 86_400, "key": BINARY, "value": BINARY},
    ]
    gateway.ok("POST", f"/v1/topics/{name}/messages", messages)
    return name


def test_messages_and_crons_show_their_next_time_and_one_is_cancelled(console, client, with_schedules):
    page = console.open("/scheduled")
    search(page, with_schedules)
    expect(rows(page)).to_have_count(3)
    expect(rows(page, "reminder")).to_contain_text("in 12 h")
    expect(rows(page, "yearly-report")).to_contain_text("0 3 1 1 * Europe/Berlin")
    expect(rows(page, "reminder")).to_contain_text(re.compile("anna.*pay the invoice"))
    button(rows(page, "reminder"), "Cancel").click()
    expect(dialog(page)).to_contain_text(re.compile("anna.*pay the invoice"))
    page.keyboard.press("Escape")
    rows(page, "reminder").locator("[aria-expanded]").click()
    expect(page.locator("main")).to_contain_text(FOREIGN)
    console.check("scheduled")
    assert is_whole(page.locator("main .table"))
    button(rows(page, MARKUP), "Cancel").click()
    expect(dialog(page)).to_contain_text(AWKWARD_ID)
    expect(elements_from_markup(page)).to_have_count(0)
    button(dialog(page), "Cancel 1 message").click()
    expect(rows(page, MARKUP)).to_have_count(0)
    assert {each.id for each in client.admin.list_scheduled(with_schedules)} == {"yearly-report", "reminder"}
    page.get_by_label("Type").select_option("Recurring")
    expect(rows(page)).to_have_count(1)
    expect(rows(page)).to_contain_text("yearly-report")


def test_an_id_of_two_dots_does_not_delete_its_topic(console, gateway, client):
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages", {"id": "..", "delay": 3600, "value": "v"})
    page = console.open(f"/scheduled?topic={topic}")
    button(rows(page), "Cancel").click()
    button(dialog(page), "Cancel 1 message").click()
    expect(dialog(page)).to_contain_text("Use the command line")
    assert gateway.call("DELETE", f"/v1/topics/{topic}/").status == 404, "what other clients make of it"
    assert [each.id for each in client.admin.list_scheduled(topic)] == [".."]


def test_a_reader_cannot_cancel(console, with_schedules):
    page = console.open(f"/scheduled?scheduled.q={with_schedules}", token=console.token(*READER))
    expect(rows(page)).to_have_count(3)
    expect(changing_buttons(page)).to_have_count(0)


def test_a_message_that_has_replaced_the_shown_one_is_not_cancelled(console, gateway, client):
    console.expect_refusal(404)
    topic = gateway.topic()
    path, message = f"/v1/topics/{topic}/messages", {"id": "payout", "delay": 3600}
    gateway.ok("POST", path, message | {"value": "10 euros"})
    page = console.open(f"/scheduled?topic={topic}")
    button(rows(page), "Cancel").click()
    expect(dialog(page)).to_contain_text("10 euros")
    gateway.ok("POST", path, message | {"value": "99 euros"})
    button(dialog(page), "Cancel 1 message").click()
    expect(dialog(page).get_by_role("alert")).to_be_visible()
    expect(rows(page)).to_contain_text("99 euros")
    assert [each.id for each in client.admin.list_scheduled(topic)] == ["payout"]

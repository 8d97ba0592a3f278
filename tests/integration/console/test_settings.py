"""A setting is read back in words before it is saved."""

import pytest
from playwright.sync_api import expect

from tests.integration.console.looking import button, dialog, rows


def test_a_retention_needs_its_unit_and_warns_only_if_it_deletes(console, gateway, client):
    topic = gateway.topic()
    old = [{"value": "x", "timestamp": 1_700_000_000_000}] * 3
    gateway.ok("POST", f"/v1/topics/{topic}/messages", old)
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "x"}] * 4)
    page = console.open(f"/topics/{topic}?tab=settings")
    button(page, "Change retention_ms").click()
    value, save = dialog(page).get_by_label("Value"), button(dialog(page), "Save")
    for unclear in ("30", "soon", "-5"):
        value.fill(unclear)
        expect(dialog(page).get_by_role("alert")).to_contain_text(unclear)
        expect(save).to_be_disabled()
    value.fill("36h")
    expect(dialog(page)).to_contain_text("1 day 12 hours")
    expect(dialog(page)).to_contain_text("Up to 3 messages")
    console.check("setting-deletes")
    value.fill("30d")
    expect(dialog(page)).to_contain_text("30 days")
    expect(dialog(page).get_by_text("permanently")).to_have_count(0)
    save.click()
    expect(rows(page, "retention_ms changed")).to_contain_text("30 d")
    assert client.admin.describe_topic(topic).config["retention_ms"] == str(30 * 86_400_000)
    button(page, "Change retention_ms").click()
    button(dialog(page), "Use the default").click()
    expect(dialog(page)).to_contain_text("7 days")
    save.click()
    expect(rows(page, "retention_ms changed")).to_have_count(0)
    for internal in ("restoring", "has_grown", "flush"):
        expect(rows(page).get_by_text(internal, exact=True).first).to_be_visible()
        expect(button(page, f"Change {internal}")).to_have_count(0)


@pytest.mark.parametrize(
    ("setting", "typed", "value", "deletes"),
    [
        ("retention_ms", "1h", "3600000", 0),
        ("retention_ms", "8days12hours", "734400000", 0),
        ("retention_ms", "-1", "-1", 0),
        ("retention_bytes", "1GiB", "1073741824", 0),
        ("retention_bytes", "10", "10", 5),
        ("cleanup_policy", "compact", "compact", 5),
        ("segment_ms", "1.5s", "1500", 0),
    ],
)
def test_only_what_a_setting_would_delete_is_counted(gateway, setting, typed, value, deletes):
    topic = gateway.topic()
    sent = [{"key": "k", "value": "x", "priority": priority} for priority in ["high"] * 2 + ["normal"] * 3]
    gateway.ok("POST", f"/v1/topics/{topic}/messages", sent)
    parsed = gateway.ok("GET", f"/v1/topic-settings/{setting}?topic={topic}&value={typed}")
    assert (parsed["value"], parsed["deletes"]) == (value, deletes)


def test_a_new_topic_takes_its_retention_in_the_same_way(console, client, name):
    page = console.open("/topics")
    button(page, "Create a topic").click()
    dialog(page).get_by_label("Name").fill(name)
    dialog(page).get_by_label("Retention").fill("30")
    expect(dialog(page)).to_contain_text("add a unit")
    expect(button(dialog(page), "Create")).to_be_disabled()
    dialog(page).get_by_label("Retention").fill("2w")
    expect(dialog(page)).to_contain_text("14 days")
    button(dialog(page), "Create").click()
    expect(page.get_by_role("heading", level=1)).to_have_text(name)
    assert client.admin.describe_topic(name).config["retention_ms"] == str(14 * 86_400_000)


def test_settings_are_listed_without_rounding(console, gateway, name):
    config = {"retention_ms": str(252 * 3_600_000), "retention_bytes": "500000000"}
    gateway.ok("POST", "/v1/topics", {"name": name, "config": config})
    gateway.ok("POST", "/v1/queues", {"topic": name, "group": "g", "lease": 630.5, "retries": [0, 90]})
    page = console.open(f"/topics/{name}?tab=settings")
    expect(rows(page, "retention_ms changed")).to_contain_text("10 d 12 h")
    expect(rows(page, "retention_bytes changed")).to_contain_text("500 MB")
    page.goto(f"/#/queues/{name}/g")
    expect(page.locator("dt:text-is('Lease') + dd")).to_have_text("10 min 30 s 500 ms")
    expect(page.locator("dt:text-is('Retry delays') + dd")).to_have_text("0 s, 1 min 30 s")

"""Topics: creating, changing and deleting them, and reading, searching and sending their messages."""

import csv
import json

import pytest
from playwright.sync_api import expect

from tests.support.browser import MARKUP
from tests.support.waiting import block_until


def rows_of(page):
    return page.get_by_role("table", name="messages").locator("tbody tr")


def test_a_topic_is_changed_and_deleted_after_a_question(console, gateway, client):
    console.expect_refusal(400)
    console.expect_refusal(404)  # a refresh may meet the deletion
    topic = gateway.topic(partitions=2)
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"key": "k", "value": "x"}] * 7)
    page = console.open(f"/topics/{topic}?tab=settings")
    dialog = page.get_by_role("dialog")
    page.get_by_role("button", name="Change retention_ms").click()
    dialog.get_by_label("Value").fill("1h")
    dialog.get_by_role("button", name="Save").click()
    expect(page.get_by_role("row").filter(has_text="retention_ms changed")).to_contain_text("1 h")
    assert client.admin.describe_topic(topic).config["retention_ms"] == "3600000"
    console.check("topic-settings")

    page.get_by_role("link", name="Partitions").click()
    page.get_by_role("button", name="Add partitions").click()
    dialog.get_by_label("Total partitions").fill("3")  # not a multiple
    dialog.get_by_role("button", name="Add").click()
    expect(dialog.get_by_role("alert")).to_contain_text("Reorder keys")
    dialog.get_by_label("Reorder keys").check()
    dialog.get_by_role("button", name="Add").click()
    expect(page.get_by_role("link", name="Partition 2")).to_be_visible()
    console.check("topic-partitions")

    page.get_by_role("button", name="Delete").click()
    expect(dialog).to_contain_text("This deletes 7 messages")
    expect(dialog.get_by_role("button", name="Delete topic")).to_be_disabled()
    dialog.get_by_label("To confirm").fill(topic)
    dialog.get_by_role("button", name="Delete topic").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Topics")
    assert gateway.call("GET", f"/v1/topics/{topic}").status == 404
    console.check("topics")


def test_the_question_before_deleting_counts_priorities_and_scheduled_messages(console, gateway):
    topic = gateway.topic()
    sent = [{"value": "x", "priority": "high"}] * 5 + [{"value": "x", "delay": 3600}] * 2
    gateway.ok("POST", f"/v1/topics/{topic}/messages", sent)

    def figures():
        found = gateway.ok("GET", f"/v1/summaries/topics?all=true&search={topic}")["topics"]
        return [(each["messages"], each["scheduled"]) for each in found]

    block_until(lambda: figures() == [(0, 2), (5, 0)])
    page = console.open(f"/topics/{topic}?tab=partitions")
    page.get_by_role("button", name="Delete").click()
    expect(page.get_by_role("dialog")).to_contain_text(
        f"It also deletes {topic}.high with 5 messages, 2 scheduled messages."
    )


def test_awkward_messages_stay_text_and_keep_their_digits(console, gateway):
    topic = gateway.topic()
    number = "12345678901234567890.10"
    odd = [
        {"key": "k" * 300, "value": "x" * 50_000},
        {"value": {"base64": "/wD+"}},
        {"key": "gone", "value": None},
        {"key": MARKUP, "value": MARKUP, "headers": {MARKUP: MARKUP}},
        {"value": '{"total": NUMBER, "a": {"b": {"deep": "folded"}}}'.replace("NUMBER", number)},
    ]
    gateway.ok("POST", f"/v1/topics/{topic}/messages", odd)
    page = console.open(f"/topics/{topic}")
    expect(rows_of(page).locator("td.wide")).to_contain_text([number, MARKUP, "tombstone", "3 B", "xxx"])
    for index in (0, 1, 4):
        page.get_by_role("button", name="Details").nth(index).click()
    tree = page.locator(".json")
    expect(tree).to_contain_text(f"total: {number}")
    expect(tree).not_to_contain_text("folded")
    tree.get_by_text("b:", exact=True).click()
    expect(tree).to_contain_text('deep: "folded"')
    expect(page.get_by_role("term")).to_have_text(MARKUP)
    assert page.locator("main img, main script").count() == 0
    console.check("messages")


def test_messages_of_all_partitions_are_paged_searched_and_followed(console, gateway):
    topic = gateway.topic(partitions=3)
    start = 1_790_000_000_000
    messages = [
        {"key": f"k{n}", "value": f"order-{n:02}", "partition": n % 3, "timestamp": start + 1000 * n}
        | {"headers": {"tenth": str(n % 10)}}
        for n in range(60)
    ]
    gateway.ok("POST", f"/v1/topics/{topic}/messages", messages)
    page = console.open(f"/topics/{topic}")
    rows = rows_of(page)
    expect(rows.first).to_contain_text("order-59")
    page.get_by_role("button", name="Next").click()
    expect(rows).to_have_count(10)
    for label, wanted, count in (("Key", "k7", 1), ("Header", "tenth=3", 6), ("Contains", "ORDER-4", 10)):
        page.get_by_label(label, exact=True).fill(wanted)
        page.keyboard.press("Enter")
        expect(page.get_by_text(f"1\N{EN DASH}{count} · 60 of 60 searched")).to_be_visible()
        page.go_back()
        expect(page.get_by_label(label, exact=True)).to_have_value("")

    page.get_by_label("From").select_option("offset")
    page.get_by_label("Offset", exact=True).fill("19")
    page.get_by_role("button", name="Search").click()
    expect(rows).to_contain_text(["order-57", "order-58", "order-59"])
    expect(rows).to_have_count(3)
    page.goto(f"/#/topics/{topic}?from=time&time=2026-09-21T14:14:15.000Z")  # that of the 55th
    expect(rows).to_have_count(5)

    page.get_by_role("button", name="Live").click()
    expect(rows).to_have_count(50)
    gateway.ok("POST", f"/v1/topics/{topic}/messages", {"value": "just now"})
    expect(rows.first).to_contain_text("just now")


def test_a_message_is_sent_only_by_the_button_of_its_dialog(console, gateway):
    topic = gateway.topic()
    page = console.open(f"/topics/{topic}")
    page.get_by_role("button", name="Send a message").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Key", exact=True).fill("customer-7")
    page.keyboard.press("Enter")
    dialog.get_by_label("Format").select_option("json")
    dialog.get_by_label("Value").fill("{total")
    dialog.get_by_label("Headers").fill("source: a: b")
    dialog.get_by_role("button", name="Send").click()
    expect(dialog.get_by_role("alert")).to_contain_text("not valid JSON")
    console.check("send")
    dialog.get_by_label("Value").fill('{"total": 17.50}')
    dialog.get_by_role("button", name="Send").click()
    expect(page.get_by_text("to partition 0 at offset 0")).to_be_visible()
    expect(rows_of(page)).to_contain_text('{"total":17.50}')
    (sent,) = gateway.ok("GET", f"/v1/topics/{topic}/partitions/0/messages")["messages"]
    assert (sent["key"], sent["headers"]["source"]) == ("customer-7", "a: b")


def test_a_message_that_is_sent_again_after_a_lost_answer_is_written_once(console, gateway):
    topic = gateway.topic()
    console.expect_refusal("ERR_FAILED")
    page = console.open(f"/topics/{topic}", token=console.token("read topic:*", f"write topic:{topic}"))
    page.get_by_role("button", name="Send a message").click()
    page.route(f"**/v1/topics/{topic}/messages", lambda route: (route.fetch(), route.abort()), times=1)
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Value").fill("once")
    dialog.get_by_role("button", name="Send").click()
    expect(dialog.get_by_role("alert")).to_contain_text("may or may not")
    dialog.get_by_role("button", name="Send").click()
    expect(dialog).to_have_count(0)
    assert len(gateway.ok("GET", f"/v1/topics/{topic}/partitions/0/messages")["messages"]) == 1


def test_avro_is_shown_decoded(console, gateway, name):
    schema = {"type": "record", "name": "Order", "fields": [{"name": "city", "type": "string"}]}
    gateway.ok("POST", "/v1/topics", {"name": name, "partitions": 1, "config": {"schema": "required"}})
    gateway.ok("POST", f"/schemas/subjects/{name}-value/versions", {"schema": json.dumps(schema)})
    gateway.ok("POST", f"/v1/topics/{name}/messages", {"value": {"city": "Oslo"}})
    page = console.open(f"/topics/{name}")
    expect(rows_of(page)).to_contain_text('{"city":"Oslo"}')
    page.get_by_role("button", name="Send a message").click()
    page.get_by_role("dialog").get_by_label("Value").fill('{"city": "Tromsø"}')
    page.get_by_role("button", name="Send", exact=True).click()
    expect(rows_of(page).first).to_contain_text('{"city":"Tromsø"}')


def test_a_reader_sees_no_button_that_changes_anything(console, gateway):
    topic = gateway.topic()
    page = console.open("/topics", token=console.token(f"read topic:{topic}"))
    expect(page.get_by_role("link", name=topic)).to_be_visible()
    expect(page.get_by_role("button", name="Create")).to_have_count(0)
    page.get_by_role("link", name=topic).click()
    page.get_by_role("link", name="Settings").click()
    expect(page.get_by_text("retention_ms", exact=True).first).to_be_visible()
    for label in ("Send", "Add", "Delete", "Change"):
        expect(page.get_by_role("button", name=label)).to_have_count(0)


def test_found_messages_are_downloaded_and_stay_text_in_a_spreadsheet(console, gateway):
    topic = gateway.topic()
    formulas = ("=1+1", " @x", "-1+2", "+A1", "\t=1")
    texts = ("19.90", "-5", "-1.5e3", "007", "a;-b", 'Mü,"x"', "Jan 5", "list:\n- one\n- two")
    inner = {"a;=1+1;": "a;'=1+1;", 'a; "=A1': "a;' \"=A1", "a\n@SUM(A1)": "a\n'@SUM(A1)", "a;-1+": "a;'-1+"}
    keys = {key: f"'{key}" for key in formulas} | {key: key for key in texts} | inner
    sent = [{"key": key, "value": json.dumps({"user": {"name": "Müller"}})} for key in keys]
    more = [{"value": {"user": {"name": name}}} for name in ("Müller", "Maier") for _ in range(60)]
    gateway.ok("POST", f"/v1/topics/{topic}/messages", sent + more)
    page = console.open(f"/topics/{topic}?tab=messages&from=oldest")
    page.get_by_label("JSON field").fill("user.name=müller")
    page.get_by_role("button", name="Search", exact=True).click()
    page.wait_for_url(lambda url: "field=" in url)

    def download(kind):
        with page.expect_download() as started:
            page.get_by_role("button", name=f"Download {kind}").click()
        return started.value.path().read_text(encoding="utf-8-sig").splitlines(keepends=True)

    assert [row["key"] for row in csv.DictReader(download("CSV"))] == [*keys.values(), *[""] * 60]
    assert [json.loads(line)["key"] for line in download("JSON")] == [*keys, *[None] * 60]


@pytest.mark.parametrize(
    ("count", "told"), [(10_000, "Downloaded 10,000"), (10_001, "Only the first 10,000")]
)
def test_a_download_says_when_it_is_cut_off(console, gateway, count, told):
    topic = gateway.topic()
    for start in range(0, count, 1000):
        numbers = range(start, min(count, start + 1000))
        gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": number} for number in numbers])
    page = console.open(f"/topics/{topic}?tab=messages")
    with page.expect_download() as started:
        page.get_by_role("button", name="Download JSON").click()
    expect(page.get_by_text(told)).to_be_visible()
    values = [json.loads(line)["value"] for line in started.value.path().read_text().splitlines()]
    assert len(values) == len({*values}) == 10_000


def test_the_traffic_tab_has_its_charts(console, gateway):
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "x"}])
    expect(console.open(f"/topics/{topic}?tab=traffic").locator("main")).to_contain_text("Write latency")


def test_values_are_found_as_people_write_them_and_shown_without_escapes(console, gateway):
    topic = gateway.topic()
    stored = r'{"customer": {"name": "M\u00fcller \ud83d\ude9a"}, "total": 19.90, "path": "C:\\u00fc\u0022"}'
    shown = r'{"customer": {"name": "Müller 🚚"}, "total": 19.90, "path": "C:\\u00fc\""}'
    no_json = r"C:\u00fc"
    sent = [
        {"value": stored, "headers": {"source": "web-café"}},
        {"value": no_json, "headers": {"source": "web"}},
    ]
    gateway.ok("POST", f"/v1/topics/{topic}/messages", sent)
    page = console.open(f"/topics/{topic}")
    values = rows_of(page).locator("td.wide")
    for label, wanted in (
        ("Header", "source: web-café"),
        ("Contains", "source: web-café"),
        ("JSON field", 'customer.name="Müller 🚚"'),
        ("JSON field", "total=19.9"),
    ):
        expect(values).to_have_text([no_json, shown])
        page.get_by_label(label, exact=True).fill(wanted)
        page.keyboard.press("Enter")
        expect(values).to_have_text([shown])
        page.go_back()
    expect(values).to_have_count(2)
    with page.expect_download() as started:
        page.get_by_role("button", name="Download CSV").click()
    lines = started.value.path().read_text(encoding="utf-8-sig").splitlines()
    assert [row["value"] for row in csv.DictReader(lines)] == [no_json, shown]


def test_json_is_stored_as_it_was_typed(console, gateway, client):
    topic = gateway.topic()
    typed = ['"1042"', "null", '{"base64": "AA=="}', '{"b": 1.0,\n "2": "Müller \\u00fc"}']
    page = console.open(f"/topics/{topic}")
    dialog = page.get_by_role("dialog")
    for text in typed:
        page.get_by_role("button", name="Send a message").click()
        dialog.get_by_label("Format").select_option("json")
        dialog.get_by_label("Value").fill(text)
        dialog.get_by_role("button", name="Send").click()
        expect(dialog).to_have_count(0)
    shown = ['{"b":1.0,"2":"Müller ü"}', '{"base64":"AA=="}', "null", '"1042"']
    expect(rows_of(page).locator("td.wide")).to_have_text(shown)
    with client.consumer(topic, start="beginning", stop="end") as consumer:
        stored = [(record.value, record.headers["content-type"]) for record in consumer]
    assert stored == [(text.encode(), b"application/json") for text in typed]

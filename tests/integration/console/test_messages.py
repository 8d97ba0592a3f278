"""Messages are counted, ordered and shown as they were sent, also while a partition is offline."""

import csv
import json
from contextlib import suppress

from playwright.sync_api import expect

from millpond.testing import LocalCluster
from tests.integration.console.looking import button, dialog, link, rows, search, stat, tab
from tests.support.gateway import running
from tests.support.waiting import block_until

JSON = {"content-type": b"application/json"}


def cells(page, label):
    return page.locator(f'main td[data-label="{label}"]')


def download(page, kind):
    with page.expect_download() as started:
        button(page, f"Download {kind}").click()
    return started.value.path().read_text(encoding="utf-8-sig").splitlines(keepends=True)


def test_a_search_in_uneven_partitions_has_the_newest_first_on_pages_and_in_exports(console, gateway, client):
    topic = gateway.topic(partitions=3)
    with client.producer() as producer:
        for number in range(3000):
            value = json.dumps({"number": number, "status": "failed" if number % 37 == 0 else "paid"})
            partition = 0 if number % 10 else 1 + number // 10 % 2
            producer.enqueue(topic, value.encode(), partition=partition, timestamp=1_790_000_000_000 + number)
    failed = [*range(0, 3000, 37)][::-1]
    texts = [json.dumps({"number": number, "status": "failed"}) for number in failed]
    page = console.open(f"/topics/{topic}?field=status%3Dfailed")
    expect(cells(page, "Value")).to_have_text(texts[:50])
    assert [json.loads(line)["value"] for line in download(page, "JSON")] == texts
    button(page, "Next").click()
    expect(cells(page, "Value")).to_have_text(texts[50:])


def test_counts_omit_markers_and_aborted_records_and_include_priorities(console, gateway, client, name):
    topic = gateway.topic()
    with client.producer(transactional_id=name) as producer:
        for _ in range(20):
            with producer.transaction():
                producer.send(topic, b"kept")
        with suppress(KeyError), producer.transaction():
            producer.send(topic, b"aborted")
            raise KeyError
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "urgent", "priority": "high"}] * 3)
    with client.consumer(topic, group=name, start="beginning", stop="end") as consumer:
        assert len([*consumer]) == 23
    page = console.open("/topics")
    search(page, topic)
    expect(cells(page, "Messages")).to_have_text(["23"])
    link(page, topic).click()
    expect(stat(page, "Messages")).to_have_text("23")
    expect(cells(page, "Partition").filter(has_text="high")).to_have_count(3)
    tab(page, "Storage").click()
    expect(cells(page, "Messages")).to_have_text(["20", "3"])
    page.goto(f"/#/groups/{name}")
    button(page, "Reset offsets").click()
    expect(dialog(page).locator("strong")).to_have_text(["23 records", "0 records"])


def test_the_counts_of_a_compacted_topic_are_marked_as_estimates(console, gateway, name):
    gateway.ok("POST", "/v1/topics", {"name": name, "partitions": 1, "config": {"cleanup_policy": "compact"}})
    gateway.ok("POST", f"/v1/topics/{name}/messages", [{"key": "k", "value": "v"}] * 4)
    page = console.open(f"/topics?topics.q={name}")
    expect(cells(page, "Messages")).to_have_text(["≈4"])
    link(page, name).click()
    expect(stat(page, "Messages")).to_have_text("≈4")


def test_json_that_resembles_something_else_is_shown_and_exported_as_json(console, gateway, client):
    topic = gateway.topic()
    texts = [
        '{"sku":"A","2024":5,"10":{"\\u00001":1,"1":"a,\\"2\\":"}}',
        '{"base64":"aGVsbG8="}',
        "null",
        "19.90",
    ]
    with client.producer() as producer:
        for value in (*(text.encode() for text in texts), None, b"\xff"):
            producer.send(topic, value, headers=JSON)
    page = console.open(f"/topics/{topic}?from=oldest")
    expect(cells(page, "Value")).to_have_text([*texts, "tombstone", "1 B of binary data"])
    button(page, "Details").first.click()
    expect(page.locator(".json-name")).to_contain_text(["sku", "2024", "10"])
    assert [row["value"] for row in csv.DictReader(download(page, "CSV"))][:5] == [*texts, ""]
    assert all(f'"value":{text},' in line for text, line in zip(texts, download(page, "JSON"), strict=False))


def test_an_offline_partition_leaves_the_messages_and_the_lag_of_the_others_readable(console):
    console.expect_refusal(503)
    with LocalCluster(3) as cluster, running(cluster.bootstrap) as gateway:
        topic = gateway.ok("POST", "/v1/topics", {"name": "orders", "partitions": 3, "replicas": 1})
        lost = next(each["partition"] for each in topic["partitions"] if each["leader"] == 3)
        with cluster.sync_client() as client, client.producer() as producer:
            for _ in range(2):
                with client.consumer("orders", group="billing", start="beginning", stop="end") as consumer:
                    list(consumer)
                for partition in range(3):
                    producer.send("orders", b"in %d" % partition, partition=partition)
        cluster.kill(2)
        block_until(lambda: gateway.ok("GET", "/v1/cluster/state")["offline"])
        page = console.open("/topics/orders", gateway=gateway)
        expect(rows(page)).to_have_count(4)
        expect(rows(page, f"in {lost}")).to_have_count(0)
        expect(page.locator("main")).to_contain_text("may be incomplete")
        assert len(download(page, "JSON")) == 4
        expect(page.get_by_text("a partition is offline")).to_be_visible()
        tab(page, "Partitions").click()
        expect(rows(page, "offline")).to_contain_text("Last in sync")
        path = "/v1/topics/orders/messages?partial=true"
        first = gateway.ok("GET", f"{path}&limit=3")
        page.goto("/#/groups/billing")
        expect(stat(page, "Lag in records")).to_have_text("2+")
        expect(page.locator("main")).to_contain_text(f"orders-{lost}")
        console.check("group-offline")
        cluster.restart(2)
        expect(stat(page, "Lag in records")).to_have_text("3")
        page.close()
        assert not gateway.ok("GET", f"{path}&after={first['next']}")["complete"]
        gateway.ok("POST", "/v1/topics/orders/messages", [{"value": "new", "partition": lost}])
        later = gateway.ok("GET", f"{path}&after={first['tail']}&wait=20")
        assert ([each["value"] for each in later["messages"]], later["complete"]) == (["new"], True)


def test_the_messages_before_an_open_transaction_are_shown(console, gateway, client, name):
    topic = gateway.topic()
    path = f"/v1/topics/{topic}/messages"
    gateway.ok("POST", path, [{"value": "before"}])
    with client.producer(transactional_id=name, transaction_timeout=900) as producer:
        with producer.transaction():
            producer.send(topic, b"inside")
            gateway.ok("POST", path, [{"value": "behind"}])
            page = console.open(f"/topics/{topic}")
            expect(cells(page, "Value")).to_have_text(["before"])
        block_until(lambda: len(gateway.ok("GET", path)["messages"]) == 3)
    button(page, "Search").click()
    expect(cells(page, "Value")).to_have_text(["behind", "inside", "before"])


def test_a_download_omits_what_has_arrived_since_the_search(console, gateway):
    topic = gateway.topic()
    path, found = f"/v1/topics/{topic}/messages", [f"found {number}" for number in range(60)]
    gateway.ok("POST", path, [{"value": text} for text in found])
    page = console.open(f"/topics/{topic}?text=found")
    expect(rows(page)).to_have_count(50)
    gateway.ok("POST", path, [{"value": "found later"}])
    assert [json.loads(line)["value"] for line in download(page, "JSON")] == found[::-1]
    button(page, "Next").click()
    expect(rows(page)).to_have_count(10)
    assert [row["value"] for row in csv.DictReader(download(page, "CSV"))] == found[::-1]

"""The overview and the brokers."""

import re

import pytest
from playwright.sync_api import expect

from millpond.testing import LocalCluster
from tests.support.browser import MARKUP
from tests.support.cli import Cli
from tests.support.gateway import running


@pytest.mark.gate
def test_dead_letters_need_attention_with_a_link_to_their_cause(console, gateway):
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "job"}] * 3)
    (job,) = gateway.ok("POST", f"/v1/queues/{topic}/receive", {"group": "mailer", "max": 1, "wait": 30})[
        "messages"
    ]
    reason = MARKUP + " and on\n" * 50
    gateway.ok(
        "POST", "/v1/queues/settle", [{"receipt": job["receipt"], "outcome": "reject", "reason": reason}]
    )
    page = console.open("/")
    expect(page.locator(".attention li").first).to_be_visible()
    expect(page.get_by_text("Nothing needs attention")).to_have_count(0)
    expect(page.get_by_role("img", name=re.compile("^Backlog: .*Failed up to [1-9]"))).to_be_visible()
    expect(page.locator(".charts figure canvas")).to_have_count(4)
    console.check("overview")

    page.goto(f"/#/?attention=all&problems.q={topic}")  # other tests leave problems, too
    dead = page.get_by_role("row").filter(has_text="dead letter")
    expect(dead).to_contain_text("<img src=x")
    assert dead.bounding_box()["height"] < 100
    expect(dead.get_by_role("link")).to_have_attribute("href", f"#/queues/{topic}/mailer?tab=failures")


def test_brokers_are_listed_with_their_state(console, cluster):
    page = console.open("/brokers")
    broker = page.get_by_role("row").filter(has_text=cluster.bootstrap)
    expect(broker).to_contain_text(re.compile(r"running.*controller.*\d [MGT]iB"))
    console.check("brokers")
    page.get_by_label("Filter brokers").fill("no such rack")
    expect(page.get_by_text("Nothing matches the filter.")).to_be_visible()


def test_an_overload_is_not_all_well_before_the_findings_are_refreshed(console, gateway):
    page = console.open("/brokers")
    page.route("**/v1/attention?*", lambda route: route.fulfill(json={"items": [], "total": 0}))
    page.get_by_role("link", name="Overview").click()
    expect(page.locator(".all-well")).to_be_visible()
    idle = dict.fromkeys(("requests", "batches", "deliveries", "bytes_in", "bytes_out"), 0)
    clients = [
        {"client_id": name, **{f"{key}_per_second": rate for key, rate in (idle | rates).items()}}
        for name, rates in (("dashboards", {"deliveries": 10_000}), ("prices", {"batches": 100}))
    ]
    load = gateway.ok("GET", "/v1/cluster/load")
    load["brokers"][0] |= {"overloaded": True, "clients": clients}
    page.route("**/v1/cluster/load?*", lambda route: route.fulfill(json=load))
    expect(page.locator(".all-well")).to_have_count(0)
    page.get_by_role("link", name="dashboards").click()
    expect(page.get_by_role("row").nth(1)).to_contain_text("dashboards")
    console.check("clients")


def test_the_advice_of_a_broker_is_not_cut_off(console):
    finding = dict.fromkeys(("topic", "group", "app", "task")) | {"broker": 1, "count": 0, "effects": []}
    finding |= {"kind": "broker_trouble", "severity": "warning", "text": "Busy.", "cause": "advice " * 70}
    page = console.open("/brokers")
    page.route("**/v1/attention?*", lambda route: route.fulfill(json={"items": [finding], "total": 1}))
    page.get_by_role("link", name="Overview").click()
    cause = page.locator(".attention small")
    expect(cause).to_contain_text("advice")
    assert cause.evaluate("it => it.scrollHeight <= it.clientHeight && it.scrollWidth <= it.clientWidth")


def test_a_broker_that_is_down_needs_attention(console):
    console.expect_refusal(503)
    with LocalCluster(2, voters=1) as cluster, running(cluster.bootstrap) as gateway:
        gateway.ok("POST", "/v1/topics", {"name": "orders", "partitions": 1, "replicas": 2})
        page = console.open("/", gateway=gateway)
        expect(page.get_by_text("Nothing needs attention.")).to_be_visible()
        cluster.kill(1)
        folded = page.locator(".attention details")
        expect(folded).to_contain_text("Topic orders has 1 partition with")
        expect(folded).to_contain_text("Broker 1 reports a problem: too few in sync.")
        expect(page.locator(".card > .attention > li")).to_have_count(1)
        console.check("overview-broker-down")
        page.get_by_role("link", name=re.compile("^Broker 2 ")).click()
        expect(page.get_by_text("1 of 2", exact=True)).to_be_visible()
        expect(page.get_by_role("row").last).to_contain_text(re.compile("unreachable|fenced"))
        console.check("broker-down")
        page.close()


def test_the_overview_counts_the_affected_topics_that_it_does_not_name(console):
    console.expect_refusal(503)
    with LocalCluster(2, voters=1) as cluster, running(cluster.bootstrap) as gateway:
        for number in range(13):
            gateway.ok("POST", "/v1/topics", {"name": f"orders-{number}", "partitions": 1, "replicas": 2})
        cluster.kill(1)
        page = console.open("/", gateway=gateway)
        affected = page.locator("p", has_text="Affected topics")
        expect(affected.get_by_role("link")).to_have_count(10)
        count = gateway.ok("GET", "/v1/cluster/state")["degraded_topic_count"]
        assert count >= 13, "internal topics count too"
        expect(affected).to_contain_text(f" and {count - 10} more")
        page.close()


def test_the_overview_says_how_many_brokers_can_fail_and_what_raises_that(console):
    with LocalCluster(3, voters=1) as cluster, running(cluster.bootstrap) as gateway:
        gateway.ok("POST", "/v1/topics", {"name": "orders", "partitions": 3, "replicas": 1})
        gateway.ok("POST", "/v1/topics", {"name": "clicks", "config": {"flush": "interval"}})
        page = console.open("/", gateway=gateway)
        tolerance = page.get_by_role("region", name="Fault tolerance")
        expect(tolerance.locator("b")).to_have_text(["0 brokers", "0"])
        advice = tolerance.locator(".notice code").all_inner_texts()
        console.check("overview-one-copy")
        cli = Cli(cluster.bootstrap)
        for command in " && ".join(advice).partition(",")[0].split(" && "):
            cli.run(*command.split()[1:])
        expect(tolerance.locator("b")).to_have_text(["1 broker", "2"])
        expect(tolerance.locator(".notice")).to_have_count(0)
        tolerance.locator("summary").click()
        expect(tolerance.locator("details")).to_contain_text("clicks")
        console.check("overview-three-copies")
        page.close()


def test_every_view_says_that_a_cluster_is_a_standby_until_it_is_promoted(console):
    with LocalCluster() as source, LocalCluster() as standby, running(standby.bootstrap) as gateway:
        cli = Cli(standby.bootstrap)
        cli.run("mirror", "reset", "--yes")
        page = console.open("/topics", gateway=gateway)
        role = page.locator(".role")
        expect(role).to_contain_text(
            "This cluster is a standby and does not accept writes. It has no recovery point"
        )
        with cli.start("mirror", "run", "--from", source.bootstrap) as mirror:
            try:
                page.get_by_role("link", name="Overview").click()
                expect(role).to_contain_text(re.compile(f"standby of {source.bootstrap}.*recovery point is"))
                expect(page.get_by_text("Nothing needs attention.")).to_be_visible()
                console.check("overview-standby")
            finally:
                mirror.terminate()
        troubled = {"age": 600, "silent": 300, "gaps": 2, "problem": MARKUP, "warning": "it is open"}
        answer = gateway.ok("GET", "/v1/role") | troubled
        page.route("**/v1/role", lambda route: route.fulfill(json=answer))
        expect(role.locator(".bad")).to_contain_text(
            re.compile("10 min ago.*not reported for 5 min.*2 gaps.*<img")
        )
        expect(role).to_contain_text("Warning: it is open.")
        page.unroute("**/v1/role")
        cli.run("mirror", "promote")
        expect(role).to_have_count(0)
        page.close()


def test_the_brokers_table_shows_all_its_columns_at_1280_pixels(console, gateway):
    response = gateway.ok("GET", "/v1/brokers")
    large = {"leaders": 1334, "replicas": 4000, "size_bytes": 999 << 30, "disk_free_bytes": 1001 << 30}
    response["brokers"][0] |= {
        "address": "millpond-0.millpond:7070",
        "state": "unreachable",
        "leaving": True,
        **large,
    }
    page = console.open("/topics")
    page.route("**/v1/brokers?*", lambda route: route.fulfill(json=response))
    page.goto("/#/brokers")
    expect(page.get_by_role("cell", name="4,000")).to_be_visible()
    console.check("brokers-wide")
    clipped = "all => all.filter(it => it.scrollWidth > it.clientWidth).map(it => it.textContent)"
    assert page.locator(".table, td > div").evaluate_all(clipped) == []

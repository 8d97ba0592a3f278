"""A failover, its events, and the clients that load a broker."""

import re

from playwright.sync_api import expect

from millpond.testing import LocalCluster
from tests.integration.console.looking import MARKUP, elements_from_markup, rows, stat
from tests.support.gateway import running
from tests.support.waiting import block_until


def test_open_pages_show_a_failover_the_catch_up_and_the_loss_of_the_controller(console):
    console.expect_refusal(503)
    with LocalCluster(3) as cluster, running(cluster.bootstrap) as gateway:
        gateway.ok("POST", "/v1/topics", {"name": "orders", "partitions": 3})
        overview = console.open("/", gateway=gateway)
        expect(stat(overview, "Brokers running")).to_have_text("3 of 3")
        expect(overview.get_by_role("img", name=re.compile("^Bytes per second"))).to_be_visible()
        expect(overview.get_by_text("Queue wait time")).to_have_count(0)
        topic = console.open("/topics/orders?tab=partitions", gateway=gateway)
        expect(topic.get_by_text("In sync lag 0")).to_have_count(6)

        killed = block_until(lambda: gateway.ok("GET", "/v1/cluster/state")["controller"])
        cluster.kill(killed - 1)
        card = overview.get_by_role("region", name=f"Broker {killed}")
        expect(card).to_contain_text(re.compile(r"fenced\s*Leads\s*0\s*In sync\s*0 of 3"))
        expect(stat(overview, "Controller")).to_have_text(re.compile(f"Broker [^{killed}]"))
        expect(stat(overview, "Under-replicated")).to_have_text("3")
        expect(overview.get_by_role("list", name="Events")).to_contain_text(f"broker {killed} was fenced")
        column = topic.locator(f'td[data-label="Broker {killed}"]')
        expect(column).to_contain_text(["Out of sync"] * 3)
        expect(topic.get_by_text("Leader", exact=True)).to_have_count(3)
        console.check("topic-failover")

        cluster.restart(killed - 1)
        expect(card).to_contain_text(re.compile(r"running.*In sync\s*3 of 3\s*CPU\s*\d+%"))
        expect(topic.get_by_text("In sync lag 0")).to_have_count(6)

        cluster.kill(0)
        cluster.kill(1)
        for page in overview, topic:
            expect(page.get_by_role("alert").filter(has_text="may be out of date")).to_be_visible()
            page.close()


def test_events_that_a_restart_has_lost_are_a_gap(console):
    with LocalCluster() as cluster:
        cluster.restart(0)
        with running(cluster.bootstrap) as gateway:
            page = console.open("/brokers?tab=events", gateway=gateway)
            expect(page.locator(".events .gap")).to_have_count(1)
            console.check("events")
            page.close()


def test_clients_are_listed_as_plain_text_for_those_who_may_view_the_cluster(console, cluster, gateway):
    topic = gateway.topic()
    page = console.open("/brokers?tab=clients")
    with cluster.sync_client(client_id=MARKUP) as client, client.producer() as producer:
        block_until(lambda: producer.send(topic, b"v") and rows(page, MARKUP).count())
    expect(elements_from_markup(page)).to_have_count(0)
    console.check("clients")
    page = console.open("/brokers?tab=clients", token=console.token("read topic:*"))
    expect(page.get_by_text("requires permission to view the cluster")).to_be_visible()


def test_with_two_brokers_frozen_no_view_invents_failures_or_denies_groups(console):
    console.expect_refusal(503)
    console.expect_refusal(504)
    topic = "tasks.shop.queue-default"
    with LocalCluster(3) as cluster, running(cluster.bootstrap) as gateway:

        def dead_letters():
            found = gateway.ok("GET", "/v1/summaries/queues")
            return found["complete"], found["queues"][0]["dead"]

        gateway.ok("POST", "/v1/topics", {"name": "tasks.shop.state", "partitions": 1})
        gateway.ok("POST", "/v1/topics", {"name": topic, "partitions": 1})
        gateway.ok("POST", "/subscribe", {"group": "audit", "topics": [topic], "timeout": 600})
        gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "job"}])
        (job,) = gateway.ok("POST", f"/v1/queues/{topic}/receive", {"group": topic, "wait": 30})["messages"]
        gateway.ok("POST", "/v1/queues/settle", [{"receipt": job["receipt"], "outcome": "reject"}])
        block_until(lambda: gateway.ok("GET", f"/v1/queues/{topic}/search")["messages"])
        gateway.ok("POST", f"/v1/queues/{topic}/bulk?action=purge")
        # The broker that stays has counted the failure, and a frozen one has counted its purge.
        leader = gateway.ok("GET", f"/v1/topics/{topic}")["partitions"][0]["leader"]
        frozen = [index for index in range(3) if index != leader - 1]
        with cluster.sync_client() as client:
            client.admin.reassign(f"{topic}.dlq", {0: [index + 1 for index in frozen]}, wait=True)
        block_until(lambda: dead_letters() == (True, 0))
        for index in frozen:
            cluster.pause(index)
        tasks, groups = (console.open(path, gateway=gateway) for path in ("/tasks", "/groups"))
        for page in tasks, groups:
            expect(page.locator("main")).to_contain_text("this may be incomplete")
        expect(tasks.locator('td[data-label="Failed"]')).to_have_text("unknown")
        expect(groups.locator("main")).not_to_contain_text("There are no")
        for page in tasks, groups:
            page.close()
        for index in frozen:
            cluster.resume(index)


def test_a_broker_that_is_restarted_immediately_keeps_its_outage_on_the_overview(console):
    console.expect_refusal(503)
    with LocalCluster(3) as cluster, running(cluster.bootstrap) as gateway:
        gateway.ok("POST", "/v1/topics", {"name": "orders", "partitions": 6})
        killed = block_until(lambda: gateway.ok("GET", "/v1/cluster/state")["controller"])
        cluster.kill(killed - 1)
        cluster.restart(killed - 1)
        page = console.open("/", gateway=gateway)
        card = page.get_by_role("region", name=f"Broker {killed}")
        expect(card).to_contain_text(re.compile(r"running.*In sync\s*6 of 6"))
        outage = f"broker {killed} was fenced because"
        expect(card).to_contain_text(outage)
        events = page.get_by_role("list", name="Events")
        expect(events).to_contain_text(f"broker {killed} joined")
        expect(events).to_contain_text(outage)
        expect(events.get_by_role("listitem")).to_have_count(5)
        expect(page.locator(".broker", has_text="was fenced")).to_have_count(1)
        console.check("overview-after-restart")
        page.close()

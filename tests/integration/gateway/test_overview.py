"""Overviews say what goes on and what is wrong, and show each caller only what it may see."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing
from datetime import timedelta

import pytest

import millpond.sync
from millpond.tasks import App
from millpond.testing import LocalCluster
from tests.integration.gateway.dead_letters import with_dead_letters
from tests.integration.tasks.conftest import working
from tests.support.cli import Cli
from tests.support.gateway import running
from tests.support.waiting import block_until


def test_dead_letters_without_a_worker_need_attention_until_they_are_purged(gateway, name):
    with_dead_letters(gateway, name, ["KeyError: 'a'\nmore"] * 3, more=2)
    dead, unattended = gateway.ok("GET", f"/v1/attention?search={name}")["items"]
    assert (dead["kind"], dead["count"], dead["topic"], dead["group"]) == ("dead_letters", 3, name, "g")
    assert dead["severity"] == "warning"
    assert dead["cause"].endswith("KeyError: 'a'")
    assert (unattended["kind"], unattended["count"]) == ("no_workers", 2)
    gateway.ok("POST", f"/v1/queues/{name}/redrive?limit=1")
    (queue,) = gateway.ok("GET", f"/v1/summaries/queues?topic={name}")["queues"]
    assert queue["unjudged"] == 0
    assert (queue["ready"], queue["dead"], queue["app"]) == (3, 2, None)
    gateway.ok("POST", f"/v1/queues/{name}/purge")
    gateway.ok("POST", f"/v1/queues/{name}/purge?state=dead")
    assert gateway.ok("GET", f"/v1/attention?search={name}")["items"] == []


async def test_jobs_that_no_running_worker_takes_need_attention(gateway, cluster, name):
    def findings():
        return {each["kind"]: each for each in gateway.ok("GET", f"/v1/attention?search={name}")["items"]}

    with (
        closing(App(name, bootstrap=cluster.bootstrap)) as workers,
        closing(App(name, bootstrap=cluster.bootstrap)) as callers,
    ):
        await workers.task(name="flaky", retries=[3600])(lambda: 1 / 0).aenqueue()
        await callers.task(name="new")(lambda: None).aenqueue()
        async with workers.running():
            found = await asyncio.to_thread(block_until, lambda: findings().get("jobs_refused"))
    assert found["text"] == f"The workers of app {name} do not take jobs of the task new."
    assert "does not know the task new" in found["cause"]


def test_refused_writes_need_attention(gateway, cluster, name):
    gateway.ok("POST", "/v1/topics", {"name": name, "partitions": 1})
    gateway.ok("POST", "/v1/queues", {"topic": name, "group": "g", "depth": 2})

    def kinds():
        return {each["kind"]: each for each in gateway.ok("GET", f"/v1/attention?search={name}")["items"]}

    block_until(lambda: gateway.call("POST", f"/v1/topics/{name}/messages", {"value": "v"}).status >= 400)
    assert set(kinds()) == {"queue_at_depth", "no_workers"}
    gateway.ok("POST", f"/v1/queues/{name}/purge")
    assert set(kinds()) == {"writes_refused"}
    assert "QUEUE_FULL" in kinds()["writes_refused"]["text"]


def test_the_last_hour_has_rates_backlog_and_latency(gateway, name):
    with_dead_letters(gateway, name, ["no"], more=4)

    def series():
        found = gateway.ok("GET", f"/v1/history?topic={name}&group=g")
        assert (len(found["times"]), found["complete"]) == (240, True)
        return found["series"]["backlog"][-1] == 4 and found["series"]

    found = block_until(series)
    assert found["dead"][-1] == 1
    assert all(any(found[each]) for each in ("records_in", "bytes_in", "failed", "write_ms")), found
    assert max(filter(None, found["write_p99_ms"])) > max(filter(None, found["write_p50_ms"]))
    assert not any(gateway.ok("GET", f"/v1/history?topic={name}-other")["series"]["records_in"])


def test_topics_are_listed_with_their_sizes_in_pages(gateway, name):
    for number in range(3):
        gateway.ok("POST", "/v1/topics", {"name": f"{name}-{number}", "partitions": 2})
    gateway.ok("POST", f"/v1/topics/{name}-1/messages", [{"value": "x" * 100}] * 5)
    path = f"/v1/summaries/topics?search={name.upper()}&sort=size&limit=2"
    first = gateway.ok("GET", path)
    rest = gateway.ok("GET", f"{path}&after={first['next']}")
    assert [each["name"][-1] for each in first["topics"] + rest["topics"]] == ["1", "0", "2"]
    assert (first["total"], rest["next"], first["topics"][0]["messages"]) == (3, None, 5)
    described = gateway.ok("GET", f"/v1/topics/{name}-1")
    assert sum(each["size_bytes"] for each in described["partitions"]) >= first["topics"][0]["size_bytes"] > 0
    settings = gateway.ok("GET", "/v1/topic-settings")["settings"]
    assert {each["name"]: each["default"] for each in settings} == described["config"]
    assert all(each["description"] for each in settings)
    (broker,) = gateway.ok("GET", "/v1/brokers")["brokers"]
    assert broker["leaders"] == broker["replicas"] >= 6
    assert broker["size_bytes"] > 0


def test_a_group_shows_its_lag_and_what_a_reset_would_change(gateway, cluster, name):
    topic = gateway.topic()
    gateway.ok("POST", f"/v1/topics/{topic}/messages?timestamp=1600000000000", [{"value": "x"}] * 5)
    with millpond.sync.connect(cluster.bootstrap) as client, client.consumer(topic, group=name) as consumer:
        consumer.commit(next(iter(consumer)))
    reset = {"topic": topic, "shift": 3, "dry_run": True}
    (change,) = gateway.ok("POST", f"/v1/groups/{name}/offsets", reset)["changes"]
    assert change == {
        "topic": topic,
        "partition": 0,
        "before": 1,
        "after": 4,
        "lag_before": 4,
        "lag_after": 1,
    }
    assert gateway.call("POST", f"/v1/groups/{name}/offsets", reset | {"to": "end"}).status == 400
    path = f"/v1/summaries/groups?topic={topic}"
    block_until(lambda: [each["lag_records"] for each in gateway.ok("GET", path)["groups"]] == [4])
    assert gateway.ok("GET", f"/v1/attention?search={name}")["items"] == []  # old records, but just written


@pytest.mark.new_interpreter
def test_a_group_whose_records_have_waited_needs_attention(moved_clocks):
    with LocalCluster() as cluster, running(cluster.bootstrap) as gateway:
        topic = gateway.topic()
        gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": "x"}] * 5)
        with (
            millpond.sync.connect(cluster.bootstrap) as client,
            client.consumer(topic, group="g") as consumer,
        ):
            consumer.commit(next(iter(consumer)))
        moved_clocks.sleep(timedelta(hours=2))

        def findings():
            return [(it["kind"], it["cause"]) for it in gateway.ok("GET", "/v1/attention?search=g")["items"]]

        block_until(lambda: ("group_lagging", "It has no members.") in findings())


def test_subjects_are_listed_with_their_newest_version(gateway, name):
    for schema in ('"int"', '"long"'):
        gateway.ok("POST", f"/schemas/subjects/{name}/versions", {"schema": schema})
    found = gateway.ok("GET", f"/v1/summaries/subjects?search={name}")["subjects"]
    assert found == [{"subject": name, "kind": "AVRO", "version": 2, "versions": 2}]


@pytest.fixture(scope="module")
def guarded():
    """A gateway of a secured cluster, and the headers of its administrator, a tenant and a stranger."""
    with (
        LocalCluster(config={"security.required": True}) as cluster,
        running(cluster.bootstrap) as gateway,
        millpond.sync.connect(cluster.bootstrap, token=cluster.admin_token) as client,
    ):
        client.admin.add_members("tenant:acme", "anna")
        for resource in ("topic:acme.*", "group:*"):
            client.admin.add_rule("anna", "administer", resource)
        tokens = [cluster.admin_token, *map(client.admin.create_token, ("anna", "bert"))]
        yield gateway, *({"Authorization": f"Bearer {token}"} for token in tokens)


def test_callers_see_the_figures_of_their_own_topics_under_their_own_names(guarded):
    gateway, admin, anna, bert = guarded
    with_dead_letters(gateway, "secret", ["hidden"] * 2, **admin)
    with_dead_letters(gateway, "jobs", ["hers"], **anna)
    for caller, dead in ((admin, {"acme.jobs": 1, "secret": 2}), (anna, {"jobs": 1}), (bert, {})):
        found = gateway.ok("GET", "/v1/attention", **caller)["items"]
        assert {it["topic"]: it["count"] for it in found if it["kind"] == "dead_letters"} == dead
        assert [it["name"] for it in gateway.ok("GET", "/v1/summaries/topics", **caller)["topics"]] == [*dead]
        total = sum(dead.values())
        block_until(lambda: gateway.ok("GET", "/v1/history", **caller)["series"]["dead"][-1] == total)  # noqa: B023 - called at once
    for caller in (anna, bert):
        assert not any(gateway.ok("GET", "/v1/history?topic=secret", **caller)["series"]["records_in"])
        assert gateway.ok("GET", "/v1/brokers", **caller)["brokers"][0]["size_bytes"] is None
    assert any(gateway.ok("GET", "/v1/history?topic=jobs", **anna)["series"]["records_in"])


def test_callers_see_the_state_of_their_own_topics_and_clients_need_a_permission(guarded):
    gateway, admin, anna, bert = guarded
    for caller, topic in ((admin, "secret"), (anna, "jobs")):
        gateway.ok("POST", "/v1/topics", {"name": topic, "exist_ok": True}, **caller)

    def counts() -> list[int]:
        states = [gateway.ok("GET", "/v1/cluster/state", **caller) for caller in (admin, anna, bert)]
        assert all(state["partitions"] == state["brokers"][0]["leaders"] for state in states)
        return [state["partitions"] for state in states]

    before = counts()  # everyone sees the internal topics, which other tests may have created
    for caller, topic, partitions in ((admin, "payroll", 5), (anna, "parcels", 2)):
        gateway.ok("POST", "/v1/topics", {"name": topic, "partitions": partitions}, **caller)
    block_until(lambda: [now - then for now, then in zip(counts(), before, strict=True)] == [7, 2, 0])
    for caller in anna, bert:
        assert gateway.call("GET", "/v1/topics/secret/partitions", **caller).status == 404
        assert gateway.ok("GET", "/v1/cluster/load", **caller)["brokers"][0]["clients"] is None
    assert gateway.ok("GET", "/v1/topics/jobs/partitions", **anna)["partitions"][0]["leader"] == 1
    block_until(lambda: gateway.ok("GET", "/v1/cluster/load", **admin)["brokers"][0]["clients"])
    assert len(gateway.ok("GET", "/v1/cluster/load?clients=1", **admin)["brokers"][0]["clients"]) == 1


def test_callers_search_only_what_they_may_read(guarded):
    gateway, admin, anna, bert = guarded
    for caller, topic in ((admin, "secret"), (anna, "jobs")):
        gateway.ok("POST", "/v1/topics", {"name": topic, "exist_ok": True}, **caller)
        gateway.ok("POST", f"/v1/topics/{topic}/messages", {"value": "v", "delay": 3600}, **caller)
    for caller, topics in ((admin, {"secret", "acme.jobs"}), (anna, {"jobs"}), (bert, set())):
        assert {each["topic"] for each in gateway.ok("GET", "/v1/scheduled", **caller)["scheduled"]} == topics
    for path in ("topics/secret/messages", "queues/secret/failures?group=g", "scheduled?topic=secret"):
        assert gateway.call("GET", f"/v1/{path}", **bert).status in (403, 404)


@pytest.mark.proofs
def test_the_shares_of_three_brokers_add_up_and_a_lost_one_needs_attention():
    with LocalCluster(brokers=3) as cluster, running(cluster.bootstrap) as gateway:
        with_dead_letters(gateway, "t", ["no"] * 4, more=2)
        gateway.ok("POST", "/v1/queues/t/bulk?action=purge&state=ready")
        gateway.ok("POST", "/v1/queues/t/redrive?limit=1")
        queues = block_until(lambda: (it := gateway.ok("GET", "/v1/summaries/queues"))["complete"] and it)
        assert [(each["ready"], each["dead"]) for each in queues["queues"]] == [(1, 3)]
        block_until(lambda: gateway.ok("GET", "/v1/history")["series"]["dead"][-1] == 3)
        gateway.ok(
            "POST", "/v1/topics/t/messages?delay=3600", [{"value": "v", "id": f"{n}"} for n in range(20)]
        )
        ids, after = [], ""
        while after is not None:
            page = gateway.ok("GET", f"/v1/scheduled?limit=3{after}")
            ids += [each["id"] for each in page["scheduled"]]
            after = page["next"] and f"&after={page['next']}"
        assert sorted(map(int, ids)) == list(range(20))
        cluster.kill(2)  # its id is 3

        def findings():
            found = gateway.call("GET", "/v1/attention").json.get("items", ())
            return {(each["kind"], each["broker"]) for each in found}

        block_until(lambda: findings() >= {("broker_down", 3), ("under_replicated", None)})
        down, *others = gateway.ok("GET", "/v1/attention?fold=true")["items"]
        assert "under_replicated" in {each["kind"] for each in down["effects"]}
        assert "under_replicated" not in {each["kind"] for each in others}
        assert "with a copy missing" in down["cause"]


def test_callers_learn_their_own_rights_and_only_administrators_those_of_others(guarded):
    gateway, admin, anna, bert = guarded

    def rights(caller):
        return [" ".join(each.values()) for each in gateway.ok("GET", "/v1/me", **caller)["rules"]]

    assert gateway.call("GET", "/v1/me").status == 401
    assert rights(admin) == ["administer cluster"]
    assert rights(anna) == ["administer group:*", "administer topic:*"]
    rule = {"subject": "bert", "operation": "read", "resource": "topic:x*"}
    assert gateway.call("POST", "/v1/access/rules", rule, **bert).status == 403
    gateway.ok("POST", "/v1/access/rules", rule, **admin)
    assert rights(bert) == ["read topic:x*"]
    assert gateway.ok("GET", "/v1/access/rules?search=bert", **admin)["rules"] == [rule]
    assert gateway.ok("GET", "/v1/access/test?principal=bert&resource=topic:xy", **admin)["rule"] == rule
    gateway.ok("DELETE", "/v1/access/rules", rule, **admin)
    assert rights(bert) == []
    members = gateway.ok("GET", "/v1/access/members", **admin)["members"]
    assert members == [{"party": "tenant:acme", "principal": "anna"}]
    assert gateway.ok("GET", "/v1/access/tokens?search=bert", **admin)["total"] == 1
    for each in ("rules", "members", "tokens", "users"):
        assert gateway.call("GET", f"/v1/access/{each}", **anna).status == 403


def test_the_largest_finding_names_those_that_are_folded_with_it():
    with LocalCluster() as cluster, running(cluster.bootstrap) as gateway:
        for topic, count in {"a": 1, "b": 2, "c": 5, "d": 1}.items():
            with_dead_letters(gateway, topic, ["no"] * count)
        first = gateway.ok("GET", "/v1/attention?fold=true")["items"][0]
    assert first["text"] == "Queue g on c has 5 dead letters. There are 3 more like this."
    assert [each["topic"] for each in first["effects"]] == ["c", "b", "a", "d"]


def test_failed_jobs_of_all_queues_are_listed_newest_first_through_their_pages(gateway, cluster, name):
    with closing(App(name, bootstrap=cluster.bootstrap)) as app, working(app):
        tasks = [app.task(name=queue, queue=queue, retries=0)(lambda: 1 / 0) for queue in ("default", "mail")]
        failed = []
        for task in (*tasks, *tasks, tasks[0].using(priority="high")):
            job = task.enqueue()
            block_until(lambda job=job: job.info().state == "failed")
            failed.append(job.id)
    path = f"/v1/apps/{name}/search?state=failed&limit=2"

    def listed():
        pages = [gateway.ok("GET", path)]
        while pages[-1]["next"]:
            pages.append(gateway.ok("GET", f"{path}&after={pages[-1]['next']}"))
        found = [job["id"] for page in pages for job in page["jobs"]]
        return len(found) >= len(failed) and found

    assert block_until(listed) == failed[::-1]


def test_a_task_that_keeps_failing_needs_attention_until_it_succeeds_again(tmp_path):
    is_down = True

    def send() -> None:
        if is_down:
            raise ConnectionRefusedError("no mail server")

    with (
        LocalCluster(config={"security.required": True}) as cluster,
        running(cluster.bootstrap) as gateway,
        cluster.sync_client() as client,
        closing(App("shop", bootstrap=cluster.bootstrap, token=cluster.admin_token)) as app,
    ):
        gateway.token = cluster.admin_token
        mail = app.task(name="mail", retries=[1] * 200)(send)
        other = app.task(name="other")(lambda: None)
        client.admin.add_rule("writer", "write", "topic:tasks.shop.*")

        def findings():
            other.enqueue()  # its successes in the same queue hide nothing
            return [it for it in gateway.ok("GET", "/v1/attention")["items"] if it["kind"] == "task_failing"]

        with working(app):
            mail.enqueue()
            (finding,) = block_until(findings)
            assert finding["text"] == "Task mail of app shop keeps failing."
            assert finding["cause"].endswith("The latest: ConnectionRefusedError: no mail server")
            (token := tmp_path / "token").write_text(cluster.admin_token)
            said = Cli(cluster.bootstrap).run("cluster", "status", "--token-file", str(token)).stdout
            assert re.search(b"healthy: +yes(?s:.*)task mail of app shop keeps failing.*no mail server", said)
            with millpond.sync.connect(
                cluster.bootstrap, token=client.admin.create_token("writer")
            ) as writer:
                assert [(it.task, it.error) for it in writer.admin.measure().failing] == [("mail", "")]
            with millpond.sync.connect(
                cluster.bootstrap, token=client.admin.create_token("nobody")
            ) as nobody:
                assert (nobody.admin.measure().failing, nobody.admin.history().failures) == ((), [])
            is_down = False
            mail.enqueue_many([()] * 10)
            block_until(lambda: not findings())

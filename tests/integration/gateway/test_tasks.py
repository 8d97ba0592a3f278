"""The jobs of an app over HTTP."""

from __future__ import annotations

import asyncio
from contextlib import closing
from functools import partial
from urllib.parse import quote

import pytest

import millpond.sync
from millpond.tasks import App, current
from millpond.testing import LocalCluster
from tests.support.gateway import Gateway, rows, running
from tests.support.waiting import block_until


@pytest.fixture
async def call(cluster, gateway: Gateway, name):
    """Send a request about an app whose worker runs. The gateway does not have its code."""
    with closing(App(name, bootstrap=cluster.bootstrap, timeout=60)) as app:

        @app.task(name="shop.divide", retries=0)
        def divide(a: int, b: int = 1) -> float:
            current().progress(1, of=2, note="half")
            b = current().wait("b", int) if a == -1 else b
            return a / b

        def send(method, path, body=None, **headers):
            return asyncio.to_thread(partial(gateway.call, method, f"/v1/apps/{name}{path}", body, **headers))

        async with app.running():
            yield send


async def test_a_job_is_enqueued_by_name_and_awaited(call, gateway, name):
    assert name in gateway.ok("GET", "/v1/apps")["apps"]
    (task,) = (await call("GET", "/tasks")).json["tasks"]
    assert [(each["name"], each["is_required"]) for each in task["parameters"]] == [("a", True), ("b", False)]
    new = {"task": "shop.divide", "arguments": {"a": 6, "b": 4}}
    first, again = [(await call("POST", "/jobs", new, Idempotency_Key="order/17")).json for _ in range(2)]
    assert (first, again) == ({"id": "order/17", "is_new": True}, {"id": "order/17", "is_new": False})
    job = (await call("GET", f"/jobs/{quote('order/17', safe='')}?wait=25")).json
    assert (job["state"], job["result"], job["arguments"]) == ("done", 1.5, new["arguments"])
    assert job["enqueued_at"] <= job["finished_at"]


async def test_jobs_fail_are_listed_in_pages_cancelled_and_retried(call):
    async def enqueue(**fields):
        return (await call("POST", "/jobs", {"task": "shop.divide", **fields})).json["id"]

    failing = await enqueue(arguments={"a": 1, "b": 0})
    later = [await enqueue(arguments={"a": number}, delay=3600) for number in range(3)]
    (error,) = (await call("GET", f"/jobs/{failing}?wait=25")).json["errors"]
    assert error["type"].endswith("ZeroDivisionError")
    assert "return a / b" in error["traceback"]
    first = (await call("GET", "/jobs?state=scheduled&task=divide&limit=2")).json
    second = (await call("GET", f"/jobs?state=scheduled&task=divide&limit=2&after={first['next']}")).json
    assert ([job["id"] for job in first["jobs"] + second["jobs"]], second["next"]) == (later[::-1], None)
    assert (await call("GET", f"/jobs/{later[0]}?wait=0.05")).json["state"] == "scheduled"
    assert (await call("POST", f"/jobs/{later[0]}/cancel")).json == {"id": later[0], "state": "cancelled"}
    counts = (await call("GET", "/counts")).json["counts"]
    assert (counts["scheduled"], counts["cancelled"], counts["failed"]) == (2, 1, 1)
    assert (await call("POST", f"/jobs/{failing}/retry")).status == 200
    assert (await call("GET", f"/jobs/{failing}?wait=25")).json["attempts"] == 2


async def test_wrong_requests_are_refused_with_their_reason(call):
    good = {"task": "shop.divide", "arguments": {"a": 1}}
    for body, status, reason in (
        ({"task": "shop.other"}, 404, "no task 'shop.other'"),
        ({"task": "shop.divide"}, 400, "'a'"),
        ({**good, "arguments": {"a": 1, "c": 2}}, 400, "'c'"),
        ({**good, "arguments": {"a": "1"}}, 400, "expected integer, got string"),
        ({**good, "delay": 1, "at": "2030-01-01T00:00:00Z"}, 400, "delay"),
    ):
        answer = await call("POST", "/jobs", body)
        assert (answer.status, reason in answer.error["message"]) == (status, True), answer.body
    assert (await call("POST", "/jobs", {**good, "id": "a"}, Idempotency_Key="b")).status == 400
    for method, path in (("GET", ""), ("POST", "/cancel"), ("POST", "/retry")):
        assert (await call(method, f"/jobs/other{path}")).error["code"] == "UNKNOWN_JOB"


def test_callers_have_their_own_rights_to_an_app():
    with (
        LocalCluster(config={"security.required": True}) as cluster,
        running(cluster.bootstrap) as gateway,
        millpond.sync.connect(cluster.bootstrap, token=cluster.admin_token) as client,
        closing(App("shop", bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=60)) as app,
    ):
        app.task(name="mail")(lambda: None)
        asyncio.run(declare(app))
        for who, operations in (("web", ("read", "write")), ("viewer", ("read",))):
            for operation in operations:
                client.admin.add_rule(who, operation, "topic:tasks.shop.*")
            client.admin.add_rule(who, "read", "group:tasks.shop.*")
        web, viewer, other = (
            partial(gateway.call, Authorization=f"Bearer {client.admin.create_token(who)}")
            for who in ("web", "viewer", "other")
        )
        new, jobs = {"task": "mail", "id": "first"}, "/v1/apps/shop/jobs"
        assert [each("POST", jobs, new).status for each in (other, viewer, web)] == [403, 403, 200]
        assert [each("GET", "/v1/apps").json["apps"] for each in (other, viewer)] == [[], ["shop"]]
        for path in (jobs, f"{jobs}/first"):
            assert [each("GET", path).status for each in (other, viewer)] == [403, 200]
        assert [each("POST", f"{jobs}/first/cancel").status for each in (other, viewer)] == [403, 403]
        assert viewer("GET", f"{jobs}/first").json["state"] == "queued"
        client.admin.add_rule("sender", "write", "topic:tasks.shop.*")
        client.admin.add_rule("sender", "read", "topic:tasks.shop.state")
        sender = partial(gateway.call, Authorization=f"Bearer {client.admin.create_token('sender')}")
        sent = [each("POST", f"{jobs}/first/signals", {"name": "go"}) for each in (other, viewer, sender)]
        assert [each.status for each in sent] == [403, 403, 200]
        assert web("POST", f"{jobs}/first/cancel").json["state"] == "cancelled"


async def declare(app):
    async with app.running():
        pass


async def test_latencies_are_told_by_task_and_failures_in_the_words_of_tasks(call, gateway, name):
    for b in (1, 2, 0):
        job = (await call("POST", "/jobs", {"task": "shop.divide", "arguments": {"a": 1, "b": b}})).json
        await call("GET", f"/jobs/{job['id']}?wait=25")
    (task,) = (await call("GET", "/latencies")).json["tasks"]
    assert (task["task"], task["jobs"]) == ("shop.divide", 2)
    assert all(0 <= task[each]["p50"] <= task[each]["p99"] for each in ("wait_ms", "run_ms"))
    found = await asyncio.to_thread(rows, gateway, f"/v1/apps/{name}/search?field=b%3D2", "jobs")
    assert [job["result"] for job in found] == [0.5]
    path = f"/v1/attention?search={name}"
    (finding,) = await asyncio.to_thread(block_until, lambda: gateway.ok("GET", path)["items"])
    assert finding["text"] == f"App {name} has 1 failed job in its queue default."


async def test_steps_are_shown_signalled_and_retried(call):
    path = (
        "/jobs/" + (await call("POST", "/jobs", {"task": "shop.divide", "arguments": {"a": -1}})).json["id"]
    )
    sent = [(await call("POST", f"{path}/signals", {"name": "b", "value": it})).json for it in (0, 0, 1)]
    assert [each["counts"] for each in sent] == [True, True, False]
    job = (await call("GET", f"{path}?wait=25")).json
    assert (job["state"], [(it["name"], it["result"]) for it in job["steps"]]) == ("failed", [("b", 0)])
    assert (await call("POST", f"{path}/signals", {"name": "late"})).status == 400
    assert (await call("POST", f"{path}/retry?from_step=other")).status == 400
    assert (await call("POST", f"{path}/retry?from_step=b")).status == 200
    await call("POST", f"{path}/signals", {"name": "b", "value": 2})
    assert (await call("GET", f"{path}?wait=25")).json["state"] == "done"

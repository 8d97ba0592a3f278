"""The jobs of an app over HTTP."""

from __future__ import annotations

import asyncio
import logging
from contextlib import closing
from functools import partial
from urllib.parse import quote

import pytest

import millpond.sync
from millpond.tasks import App, JobCancelled, current
from millpond.testing import LocalCluster
from tests.support.gateway import Gateway, rows, running
from tests.support.waiting import block_until, until


@pytest.fixture
async def call(cluster, gateway: Gateway, name):
    """Send a request about an app whose worker runs. The gateway does not have its code."""
    with closing(App(name, bootstrap=cluster.bootstrap, timeout=60)) as app:

        @app.task(name="shop.divide", retries=0)
        def divide(a: int, b: int = 1) -> float:
            current().progress(1, of=2, note="half")
            b = current().wait("b", int) if a == -1 else b
            logging.getLogger("shop").warning("dividing by %s", b)
            return a / b

        @app.task(name="shop.chat")
        def chat(turns: int) -> list[str]:
            job = current()
            try:
                return [job.receive_message(f"turn {turn}", str, channel="chat") for turn in range(turns)]
            except JobCancelled:
                with job.undoing():
                    job.wait("undone")
                raise

        divisors = iter((0, 1))

        @app.task(name="shop.report", retries=0)
        def report(parts: int, characters: int = 0) -> None:
            job = current()
            job.using(retries=[0.001]).step("flaky", lambda: 1 / next(divisors))
            job.call_many("parts", [divide.later(part) for part in range(parts)])
            for step in ("first", "second", "third"):
                job.step(step, lambda: "x" * characters)

        def send(method, path, body=None, **headers):
            return asyncio.to_thread(partial(gateway.call, method, f"/v1/apps/{name}{path}", body, **headers))

        async with app.running():
            yield send


async def test_a_job_is_enqueued_by_name_and_awaited(call, gateway, name):
    assert name in gateway.ok("GET", "/v1/apps")["apps"]
    (task,) = (await call("GET", "/tasks?search=divide")).json["tasks"]
    assert [(each["name"], each["is_required"]) for each in task["parameters"]] == [("a", True), ("b", False)]
    new = {"task": "shop.divide", "arguments": {"a": 6, "b": 4}}
    first, again = [(await call("POST", "/jobs", new, Idempotency_Key="order/17")).json for _ in range(2)]
    assert (first, again) == ({"id": "order/17", "is_new": True}, {"id": "order/17", "is_new": False})
    other = await call("POST", "/jobs", {"task": "shop.chat", "arguments": {"turns": 1}, "id": "order/17"})
    assert (other.status, "belongs to a job of task shop.divide" in str(other.json)) == (400, True)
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
    assert error["log"].endswith("WARNING shop: dividing by 0")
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
        message = {"channel": "chat"}
        sent = [each("POST", f"{jobs}/first/messages", message) for each in (other, viewer, sender)]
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
    sent = [await call("POST", f"{path}/signals", {"name": "b", "value": 0})]
    job = (await call("GET", f"{path}?wait=25")).json
    sent += [await call("POST", f"{path}/signals", {"name": "b", "value": it}) for it in (0, 1)]
    assert [each.json["counts"] for each in sent] == [True, True, False]
    assert (job["state"], [(it["name"], it["result"]) for it in job["steps"]]) == ("failed", [("b", 0)])
    assert (await call("POST", f"{path}/signals", {"name": "late"})).status == 400
    assert (await call("POST", f"{path}/retry?from_step=other")).status == 400
    assert (await call("POST", f"{path}/retry?from_step=b")).status == 200
    await call("POST", f"{path}/signals", {"name": "b", "value": 2})
    assert (await call("GET", f"{path}?wait=25")).json["state"] == "done"


async def enqueued(call, task, **fields):
    """Return the path of a new job."""
    return "/jobs/" + (await call("POST", "/jobs", {"task": f"shop.{task}", **fields})).json["id"]


async def waiting_in(call, path, step):
    """Return a job once it waits in this step."""

    async def look():
        job = (await call("GET", path)).json
        return (job["state"], job["step"]) == ("scheduled", step) and job

    return await until(look)


async def test_messages_reach_their_channel_in_order_and_a_key_counts_once(call):
    path = await enqueued(call, "chat", arguments={"turns": 3})

    def send(value, channel="chat", **headers):
        return call("POST", f"{path}/messages", {"channel": channel, "value": value}, **headers)

    assert (await send("unread", channel="other")).json == {"is_new": True}
    assert [(await send("a", Idempotency_Key="k")).json["is_new"] for _ in range(2)] == [True, False]
    job = await waiting_in(call, path, "turn 1")
    assert (job["state"], job["is_waiting"], job["waits_for"]) == ("scheduled", True, "message")
    assert job["unread_messages"] == sum(job["unread_channels"].values()) == 1
    assert [(it["kind"], it["channel"]) for it in job["steps"]] == 2 * [("message", "chat")]
    assert "another value" in (await send("b", Idempotency_Key="k")).error["message"]
    assert (await send("b", channel="")).status == 400
    assert [(await send("b")).json["is_new"] for _ in range(2)] == [True, True]
    assert (await call("GET", f"{path}?wait=25")).json["result"] == ["a", "b", "b"]
    assert "too late" in (await send("c")).error["message"]
    assert (await send("a", Idempotency_Key="k")).json == {"is_new": False}
    assert (await call("POST", "/jobs/other/messages", {"channel": "chat"})).status == 404


async def test_waiting_jobs_are_listed_counted_and_cancelled_apart_from_delayed_ones(call):
    waiting = await enqueued(call, "chat", arguments={"turns": 1})
    delayed = await enqueued(call, "chat", arguments={"turns": 1}, delay=3600)
    await waiting_in(call, waiting, "turn 0")
    for route in ("jobs", "search"):
        for query, wanted in (("waiting=true", waiting), ("state=scheduled&waiting=false", delayed)):
            found = (await call("GET", f"/{route}?{query}")).json["jobs"]
            assert [f"/jobs/{job['id']}" for job in found] == [wanted]
        assert (await call("GET", f"/{route}?state=done&waiting=true")).status == 400
    counted = (await call("GET", "/counts")).json
    assert (counted["counts"]["scheduled"], counted["waiting"]) == (2, 1)
    assert (await call("GET", "/counts?task=divide")).json["waiting"] == 0

    assert (await call("POST", "/bulk?action=retry&waiting=true")).status == 400
    assert (await call("POST", "/bulk?action=cancel&waiting=true")).json["count"] == 1
    await waiting_in(call, waiting, "undone")
    assert (await call("GET", delayed)).json["state"] == "scheduled"
    assert (await call("POST", f"{waiting}/cancel")).json["state"] == "scheduled"
    assert (await call("POST", f"{waiting}/cancel?force=true")).json["state"] == "cancelled"


async def test_a_job_shows_failed_tries_children_in_pages_and_large_results_on_request(call):
    path = await enqueued(call, "report", arguments={"parts": 3, "characters": 400_000})
    flaky, parts, large, *_ = (await call("GET", f"{path}?wait=25")).json["steps"]
    (failed,) = flaky["failed_tries"]
    assert failed["error"].startswith("ZeroDivisionError")
    assert failed["started_at"] <= failed["finished_at"] <= flaky["finished_at"]
    assert (large["result"], large["result_bytes"]) == (None, 400_002)
    for query in ("all_results=true", "all_results=true&wait=25"):
        large = (await call("GET", f"{path}?{query}")).json["steps"][2]
        assert (len(large["result"]), large["result_bytes"]) == (400_000, None)

    children = f"/batches/{parts['batch']}/jobs?limit=2"
    first = (await call("GET", children)).json
    second = (await call("GET", f"{children}&after={first['next']}")).json
    assert [job["result"] for job in first["jobs"] + second["jobs"]] == [0, 1, 2]
    assert (first["total"], second["next"]) == (3, None)
    assert (await call("GET", "/batches/other/jobs")).status == 404


async def test_a_large_value_can_be_read_and_not_sent(cluster, gateway, name):
    value = "x" * 1_500_000
    with closing(App(name, bootstrap=cluster.bootstrap, timeout=60, value_bytes_max=2_000_000)) as app:

        @app.task(name="echo")
        def echo(text: str) -> str:
            return text or value

        async with app.running():
            job = await echo.aenqueue("")
            shown = await asyncio.to_thread(gateway.ok, "GET", f"/v1/apps/{name}/jobs/{job.id}?wait=25")
            new = {"task": "echo", "arguments": {"text": value}}
            refused = await asyncio.to_thread(gateway.call, "POST", f"/v1/apps/{name}/jobs", new)
    assert shown["result"] == value
    assert "value_bytes_max" in str(refused.json)


async def test_an_id_is_not_reused_for_other_work_unless_the_existing_job_is_kept(call):
    async def status(a, **fields):
        new = {"task": "shop.divide", "arguments": {"a": a}, "id": "one", "delay": 3600}
        return (await call("POST", "/jobs", new | fields)).status

    accepted = await status(1)
    assert [await status(1), await status(2), await status(2, keep_existing=True)] == [
        accepted,
        400,
        accepted,
    ]
    await call("POST", "/jobs/one/cancel")
    assert [await status(1), await status(1, keep_existing=True)] == [400, accepted]
    assert await status(1, id=None, keep_existing=True) == 400
    assert (await call("GET", "/jobs/one")).json["arguments"]["a"] == 1


async def test_an_order_value_is_paused_listed_and_resumed(cluster, gateway: Gateway, name):
    def send(method, path, body=None):
        return asyncio.to_thread(gateway.ok, method, f"/v1/apps/{name}{path}", body)

    async def enqueue(divisor):
        new = {"task": "book", "arguments": {"account": "a/b", "divisor": divisor}}
        return (await send("POST", "/jobs", new))["id"]

    async def has_failure():
        return (await send("GET", "/paused"))["orders"][0]["failed_job"] is not None

    with closing(App(name, bootstrap=cluster.bootstrap, timeout=60)) as app:

        @app.task(name="book", order="{account}", on_failed="pause", retries=0)
        def book(account: str, divisor: int) -> float:
            return 1 / divisor

        async with app.running():
            first, second = await enqueue(0), await enqueue(1)
            assert (await send("POST", "/pause?order=other"))["is_paused"]
            await until(has_failure)
            failure_id = (await send("GET", f"/jobs/{first}"))["failure_id"]
            assert await send("GET", "/paused") == {
                "orders": [
                    {"order": "a/b", "failed_job": first, "failure_id": failure_id, "is_requested": False},
                    {"order": "other", "failed_job": None, "failure_id": None, "is_requested": True},
                ],
                "complete": True,
            }
            job = await send("GET", f"/jobs/{second}")
            assert (job["order"], job["is_order_paused"], job["blocked_by"]) == ("a/b", True, first)
            await send("POST", "/pause?order=a%2Fb")
            resumed = [await send("POST", "/resume?order=a%2Fb") for _ in range(2)]
            assert [it["is_paused"] for it in resumed] == [True, True]
            skip = f"/skip?failure_id={failure_id}"
            for path, status in ((f"/jobs/{second}/retry", 400), (skip, 204), (skip, 404)):
                response = await asyncio.to_thread(gateway.call, "POST", f"/v1/apps/{name}{path}")
                assert response.status == status
            assert (await send("GET", f"/jobs/{second}?wait=30"))["state"] == "done"


def test_jobs_are_erased(cluster, gateway: Gateway, name):
    with closing(App(name, bootstrap=cluster.bootstrap, timeout=60)) as app:
        mail = app.task(name="mail")(lambda customer: None)
        ann, bob = mail.enqueue("ann").id, mail.enqueue("bob").id
        for dry_run, left in ((True, {ann, bob}), (False, {bob})):
            body = {"field": "customer=ann", "dry_run": dry_run}
            assert gateway.ok("POST", f"/v1/apps/{name}/erase", body)["jobs"] == [ann]
            assert {it.id for it in app.jobs()} == left

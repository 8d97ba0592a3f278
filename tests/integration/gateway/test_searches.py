"""Searches go through topics, queues, schedules and jobs in steps, and miss and repeat nothing."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing

import pytest

from millpond.tasks import App, current
from millpond.tasks.backends.cluster import PAGE_MESSAGES
from tests.integration.gateway.dead_letters import with_dead_letters
from tests.integration.tasks.conftest import working
from tests.support.gateway import rows, steps
from tests.support.waiting import WAIT_SECONDS, block_until


def count(gateway, path):
    return sum(answer["count"] for answer in steps(gateway, path, "POST"))


def groups(gateway, path):
    found = {}
    for each in rows(gateway, path, "failures"):
        found[each["failure"]] = each | {
            "count": each["count"] + found.get(each["failure"], {}).get("count", 0)
        }
    return sorted(found.values(), key=lambda each: -each["count"])


def test_a_search_and_a_summary_include_the_priorities_of_a_topic(gateway):
    topic = gateway.topic(1)
    path = f"/v1/topics/{topic}/messages"
    priorities = ("normal", "high", "low", "high")
    gateway.ok("POST", path, [{"value": f"m{n}", "priority": it} for n, it in enumerate(priorities)])
    for query in ("limit=1", "limit=1&start=oldest"):
        found = [each["value"] for each in rows(gateway, f"{path}?{query}", "messages")]
        assert sorted(found) == ["m0", "m1", "m2", "m3"]

    def counts_all():
        summaries = gateway.ok("GET", "/v1/summaries/topics")["topics"]
        return [it["messages"] for it in summaries if it["name"] == topic] == [4]

    block_until(counts_all, "the summary counts all priorities")


@pytest.fixture(scope="module")
def messages(gateway):
    """The path of a topic whose three partitions have the values 0 to 29, a millisecond apart."""
    path = f"/v1/topics/{gateway.topic(3)}/messages"
    sent = [
        {
            "value": f"É{n}",
            "key": f"k{n % 10}",
            "partition": n // 2 % 3,
            "timestamp": 10**12 + n,
            "headers": {"h": n},
        }
        for n in range(30)
    ]
    gateway.ok("POST", path, sent)
    return path


@pytest.mark.parametrize(
    ("query", "wanted"),
    [
        ("", range(29, -1, -1)),
        ("start=oldest", range(30)),
        (f"timestamp={10**12 + 21}", range(21, 30)),
        ("partition=1&offset=7", [21, 26, 27]),
        ("key=k3", [23, 13, 3]),
        ("header=h%3D7", [7]),
        ("header=other", []),
        ("text=%C3%A929", [29]),
        ("start=end", []),
    ],
)
def test_the_partitions_of_a_topic_are_read_as_one(gateway, messages, query, wanted):
    answers = steps(gateway, f"{messages}?limit=4&{query}")
    assert [it["value"] for answer in answers for it in answer["messages"]] == [f"É{n}" for n in wanted]
    assert answers[-1]["scanned"] == answers[-1]["total"]


def test_a_tail_gives_what_is_written_later_once(gateway):
    path = f"/v1/topics/{gateway.topic(2)}/messages"
    gateway.ok("POST", path, {"value": "old"})
    tail, found = gateway.ok("GET", path)["tail"], []
    gateway.ok("POST", path, [{"value": str(n), "partition": n % 2} for n in range(3)])
    for _ in range(3):
        answer = gateway.ok("GET", f"{path}?limit=2&after={tail}")
        tail, found = answer["tail"], found + [each["value"] for each in answer["messages"]]
    assert sorted(found) == ["0", "1", "2"]


def test_avro_is_searched_and_shown_as_json(gateway, name):
    schema = '{"type": "record", "name": "Order", "fields": [{"name": "total", "type": "int"}]}'
    gateway.ok("POST", f"/schemas/subjects/{name}-value/versions", {"schema": schema})
    gateway.ok("POST", "/v1/topics", {"name": name, "config": {"schema": "required"}})
    gateway.ok("POST", f"/v1/topics/{name}/messages", [{"value": {"total": n}} for n in (4711, 5)])
    (found,) = rows(gateway, f"/v1/topics/{name}/messages?text=4711", "messages")
    assert found["decoded"] == {"total": 4711}


def test_large_messages_come_in_bounded_answers(gateway):
    path = f"/v1/topics/{gateway.topic()}/messages"
    gateway.ok("POST", path, [{"value": "x" * 1_000_000}] * 12)
    answers = steps(gateway, f"{path}?limit=50")
    assert [it["offset"] for answer in answers for it in answer["messages"]] == list(range(11, -1, -1))
    assert len(answers) > 1


def test_failures_of_a_queue_are_grouped_and_one_group_is_retried(gateway, name):
    traceback = 'Traceback:\n  File "/srv/shop/mail.py", line 7, in send\n    x()\nOSError: down'
    with_dead_letters(
        gateway, name, [*(f"KeyError: user {n}" for n in range(7)), traceback, traceback], more=3
    )
    queue = f"/v1/queues/{name}"
    users, down = groups(gateway, f"{queue}/failures?group=g")
    assert (users["exception"], users["count"]) == ("KeyError", 7)
    assert (down["exception"], down["place"], down["message"]) == (
        "OSError",
        "shop/mail.py:7 in send",
        "down",
    )
    letters = rows(gateway, f"{queue}/search?limit=2", "messages")
    assert len({each["id"] for each in letters}) == len(letters) == 9
    for key in ("id", "ref"):
        assert rows(gateway, f"{queue}/search?id={letters[4][key]}", "messages") == [letters[4]]
    retry = f"{queue}/bulk?action=retry&failure={users['failure']}"
    assert [count(gateway, f"{retry}&dry_run=true"), count(gateway, retry), count(gateway, retry)] == [
        7,
        7,
        0,
    ]
    assert len(rows(gateway, f"{queue}/search?state=ready&limit=3", "messages")) == 10
    later = f"{queue}/bulk?action=purge&state=ready&text=LATER"
    assert [count(gateway, f"{later}&limit=2"), count(gateway, later)] == [2, 1]
    assert count(gateway, f"{queue}/bulk?action=purge&id={down['example']}") == 1
    assert count(gateway, f"{queue}/bulk?action=purge&dry_run=true") == 1
    assert count(gateway, f"{queue}/bulk?action=purge&dry_run=true&field=user%3D1") == 0
    for wrong in ("", "action=retry&state=ready", "action=purge&id=x", "action=purge&after=WyJ4Il0"):
        assert gateway.call("POST", f"{queue}/bulk?{wrong}").status == 400


@pytest.mark.parametrize("only", ["", "&text=no"])
def test_a_purge_spares_dead_letters_that_came_after_its_count(gateway, name, only):
    with_dead_letters(gateway, name, ["no"] * 2)
    queue = f"/v1/queues/{name}"
    purge = f"{queue}/bulk?action=purge{only}"
    asked = gateway.ok("POST", f"{purge}&dry_run=true")
    gateway.ok("POST", f"/v1/topics/{name}/messages", {"value": "not counted"})
    (late,) = gateway.ok("POST", f"{queue}/receive", {"group": "g", "wait": 10})["messages"]
    gateway.ok("POST", "/v1/queues/settle", [{"receipt": late["receipt"], "outcome": "reject"}])
    block_until(lambda: len(rows(gateway, f"{queue}/search?limit=9", "messages")) == 3)
    agreed = f"{purge}&limit=2&counted={asked['counted']}"
    assert [asked["count"], count(gateway, agreed), count(gateway, agreed)] == [2, 2, 0]
    (left,) = rows(gateway, f"{queue}/search?limit=9", "messages")
    assert left["message"]["value"] == "not counted"
    assert gateway.call("POST", f"{purge}&counted=x").status == 400


def test_scheduled_messages_of_all_topics_are_listed_by_their_next_time(gateway, name):
    first, second = gateway.topic(), gateway.topic()
    in_two_years = 1000 * (int(time.time()) + 2 * 366 * 86_400)
    for n in range(12):  # several at one time, and in different partitions of the brokers' own topic
        message = {"value": "v", "id": f"{name}-{n}", "at": in_two_years + n // 4}
        gateway.ok("POST", f"/v1/topics/{(first, second)[n % 2]}/messages", message)
    gateway.ok("POST", f"/v1/topics/{first}/messages", {"value": "tick", "id": name, "cron": "0 0 1 1 *"})
    found = rows(gateway, f"/v1/scheduled?search={name}&limit=2", "scheduled")
    assert len({each["id"] for each in found}) == len(found) == 13
    assert found == sorted(found, key=lambda each: each["at"])
    assert rows(gateway, f"/v1/scheduled?topic={first}&repeating=true", "scheduled") == found[:1]
    assert gateway.ok("GET", f"/v1/scheduled?topic={second}")["total"] == 6
    assert gateway.ok("GET", f"/v1/topics/{first}/scheduled/{name}")["value"] == "tick"
    assert gateway.call("GET", f"/v1/topics/{second}/scheduled/{name}").status == 404


def test_a_count_of_jobs_stops_at_its_limit(gateway, cluster, name):
    queue, total = f"tasks.{name}.queue-default", PAGE_MESSAGES + 1
    gateway.ok("POST", "/v1/topics", {"name": queue, "partitions": 1})
    gateway.ok("POST", "/v1/queues", {"topic": queue, "group": queue})
    with closing(App(name, bootstrap=cluster.bootstrap, timeout=60)) as app:
        app.task(name="shop.nothing")(lambda: None).enqueue_many([()] * total)

    def count(query):
        found = gateway.ok("GET", f"/v1/apps/{name}/counts?{query}")
        return found["counts"]["queued"], found["complete"]

    assert count("task=nothing") == (total, True)
    assert count("task=nothing&limit=1") == (PAGE_MESSAGES, False)
    assert count("limit=1") == (total, False), "the queue knows how many are left"


async def test_jobs_like_a_failed_one_are_retried_and_others_cancelled_or_purged(gateway, cluster, name):
    path, fixed = f"/v1/apps/{name}", []

    def ids(query):
        return sorted(each["id"] for each in rows(gateway, f"{path}/search?limit=2&{query}", "jobs"))

    def operate():
        jobs = [convert.enqueue(n) for n in range(5)]
        later = [convert.using(delay=3600).enqueue(n).id for n in (7, 8, 9)]
        block_until(lambda: len(ids("state=failed")) == 5)
        even, odd = groups(gateway, f"{path}/failures?state=failed")
        assert [(it["exception"], it["count"]) for it in (even, odd)] == [
            ("ValueError", 3),
            ("ValueError", 2),
        ]
        assert even["place"].startswith("gateway/test_searches.py:")
        assert gateway.ok("GET", f"{path}/jobs/{jobs[0].id}")["failure"] == even["failure"]
        assert gateway.ok("GET", f"{path}/jobs/{jobs[0].id}/message")["id"].startswith(f"tasks.{name}.queue-")
        (summary,) = gateway.ok("GET", f"/v1/summaries/apps?search={name}")["apps"]
        assert (summary["dead"], summary["scheduled"], summary["workers"]) == (5, 3, 1)
        fixed.append(True)
        retry = f"{path}/bulk?action=retry&state=failed&failure={even['failure']}"
        assert [count(gateway, f"{retry}&dry_run=true"), count(gateway, retry)] == [3, 3]
        assert [job.result(timeout=WAIT_SECONDS) for job in jobs[::2]] == [0, 2, 4]
        assert ids("state=done") == sorted(job.id for job in jobs[::2])
        assert count(gateway, f"{path}/bulk?action=purge&id={jobs[1].id}") == 1
        assert ids("state=failed") == [jobs[3].id]
        assert count(gateway, f"{path}/bulk?action=purge&id={jobs[1].id}&dry_run=true") == 0
        assert [each["id"] for each in gateway.ok("GET", f"{path}/jobs?state=failed")["jobs"]] == [jobs[3].id]
        block_until(lambda: gateway.ok("GET", f"{path}/counts")["counts"]["failed"] == 1)
        assert ids("state=scheduled") == sorted(later)
        cancel = f"{path}/bulk?action=cancel&state=scheduled"
        (counted,) = (it["counted"] for it in steps(gateway, f"{cancel}&dry_run=true", "POST") if it["count"])
        late = convert.using(delay=1800).enqueue(6)
        cancel += f"&counted={counted}"
        assert [count(gateway, f"{cancel}&limit=1"), count(gateway, cancel)] == [1, 2]
        assert late.info().state == "scheduled"
        assert ids("state=cancelled&task=convert&text=%22n%22:8") == [later[1]]
        assert len(ids("")) == 8
        assert count(gateway, f"{path}/bulk?action=retry&state=cancelled") == 3
        assert count(gateway, f"{path}/bulk?action=retry&id={jobs[1].id}") == 1, "also after it was purged"
        assert gateway.call("POST", f"{path}/bulk?action=cancel").status == 400

    with closing(App(name, bootstrap=cluster.bootstrap, timeout=60)) as app:

        @app.task(name="shop.convert", retries=0)
        def convert(n: int) -> int:
            if fixed:
                return n
            if n % 2:
                raise ValueError(f"odd {n}")
            raise ValueError(f"even {n}")

        async with app.running():
            await asyncio.to_thread(operate)


def test_a_bulk_retry_keeps_an_order_and_ends_a_retry_delay(gateway, cluster, name):
    path, ran = f"/v1/apps/{name}", []
    with closing(App(name, bootstrap=cluster.bootstrap, timeout=WAIT_SECONDS)) as app:

        @app.task(order="all", retries=[3600])
        def sync(number: int) -> None:
            if number < 2 and current().attempt == 1:
                raise OSError("503")
            ran.append(number)

        jobs = [sync.enqueue(number) for number in range(30)]
        for job in reversed(jobs):
            job.cancel()
        assert count(gateway, f"{path}/bulk?action=retry&state=cancelled") == 30
        with working(app):
            block_until(lambda: jobs[0].info().waits_for == "retry")
            gateway.ok("POST", f"{path}/jobs/{jobs[0].id}/retry")
            block_until(lambda: jobs[1].info().waits_for == "retry")
            assert count(gateway, f"{path}/bulk?action=retry&state=retrying") == 1
            block_until(lambda: len(ran) == 30)
    assert ran == list(range(30))

"""What the console shows, against a history that the test has made."""

from __future__ import annotations

import re
import time
from contextlib import closing

from playwright.sync_api import expect

from millpond.admin.activity import duration_in_words
from millpond.tasks import App, Snooze, current
from millpond.testing import LocalCluster
from tests.integration.console.looking import rows
from tests.integration.tasks.conftest import working
from tests.support.gateway import running
from tests.support.waiting import WAIT_SECONDS, block_until

HOUR_MS = 3_600_000
DAY = 86_400


def legend(page, title):
    return page.locator("figcaption").filter(has_text=title)


def test_the_charts_show_a_known_backlog_and_wait_and_mark_what_a_lost_broker_had(console):
    console.expect_refusal(503)
    with LocalCluster(2, voters=1) as cluster, running(cluster.bootstrap) as gateway:
        gateway.ok("POST", "/v1/topics", {"name": "jobs", "partitions": 2, "replicas": 1})
        gateway.ok("POST", "/v1/queues/jobs/receive", {"group": "g"})  # makes the queue
        sent_ms = round(1000 * time.time()) - 7 * HOUR_MS
        messages = [{"value": "job", "partition": n % 2, "timestamp": sent_ms} for n in range(10)]
        gateway.ok("POST", "/v1/topics/jobs/messages", messages)
        gateway.ok("POST", "/v1/queues/jobs/receive", {"group": "g", "max": 1, "wait": 30})
        block_until(lambda: gateway.ok("GET", "/v1/history")["series"]["backlog"][-1] == 10)
        page = console.open("/", gateway=gateway)
        expect(legend(page, "Backlog")).to_contain_text(re.compile(r"Queues 10\s*Groups"))
        expect(legend(page, "Queue wait time")).to_contain_text("Median 7 h")

        cluster.kill(1)
        expect(legend(page, "Backlog")).to_contain_text("Queues 5 (partial)")
        expect(page.get_by_text("Dashed lines indicate partial data")).to_be_visible()
        console.check("overview-partial")
        page.close()


def test_the_console_and_the_sentences_in_it_round_times_alike(console):
    edges = [
        edge * share
        for edge in (1, 10, 60, 600, 3600, 36_000, DAY, 10 * DAY)
        for share in (1, 1.04, 1.25, 2.5)
    ]
    times = [*edges, 59.4, 59.5, 3569, 3599, DAY - 1, 2.99 * DAY, 9.96 * DAY, 1234 * DAY]
    page = console.open("/")
    shown = page.evaluate(
        "async (times) => times.map((await import('/static/frame/format.js')).duration)", times
    )
    units = {"second": "s", "minute": "min", "hour": "h", "day": "d"}
    said = [duration_in_words(each).removesuffix("s").split() for each in times]
    assert shown == [f"{number} {units[unit]}" for number, unit in said]
    assert shown[-8:] == ["59 s", "1 min", "59 min", "1 h", "1 d", "3 d", "10 d", "1,234 d"]


def test_a_job_has_one_wait_and_one_length_wherever_they_are_shown(console, cluster, name):
    app = App(name, bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=WAIT_SECONDS)
    snoozes = [0.1]

    @app.task(name="plain")
    def plain() -> None: ...

    @app.task(name="snoozes")
    def snoozing() -> None:
        if snoozes:
            raise Snooze(snoozes.pop())

    @app.task(name="waits")
    def waiting() -> None:
        current().step("first", int)
        current().wait("go", timeout=2.99 * DAY)

    with closing(app), working(app):
        jobs = [task.enqueue() for task in (plain, snoozing, waiting)]
        block_until(lambda: jobs[2].info().waits_for == "signal")
        page = console.open(f"/tasks/{name}/{jobs[2].id}")
        expect(page.locator("main")).to_contain_text("for up to 3 days.")
        expect(page.locator("main")).to_contain_text("ends in 3 d")
        jobs[2].signal("go")
        for job in jobs:
            job.result(timeout=WAIT_SECONDS)
        infos = [job.info() for job in jobs]
    assert [info.waited for info in infos] == [
        (infos[0].started_at - infos[0].enqueued_at).total_seconds(),
        None,
        None,
    ]

    last = page.get_by_role("list", name="Timeline").get_by_role("listitem").last
    expect(last).to_contain_text(re.compile("Done .* since it was enqueued"))
    whole = page.locator(".run-row:not(.run-axis) .run-length").first.inner_text()
    expect(last).to_contain_text(f"Done {whole} since")
    took = page.locator("dt:text-is('Last attempt duration') + dd").inner_text()
    expect(page.locator(".run-row .bar-done").first).to_have_attribute("title", f"Done ({took})")

    page.goto(f"/#/tasks/{name}?tab=latency")
    median_wait = {
        task: rows(page, task).get_by_role("cell").nth(2) for task in ("plain", "snoozes", "waits")
    }
    expect(median_wait["plain"]).to_have_text(re.compile(r"\d m?s"))
    expect(median_wait["snoozes"]).to_have_text("–")  # noqa: RUF001 - the console's dash
    expect(median_wait["waits"]).to_have_text("–")  # noqa: RUF001 - likewise

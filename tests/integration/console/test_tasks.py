"""The views of tasks and their jobs, with a real worker."""

from __future__ import annotations

import re
import threading
import uuid
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from millpond.tasks import App, Snooze, current
from tests.integration.console.looking import (
    FOREIGN,
    LONG,
    MARKUP,
    READER,
    button,
    changing_buttons,
    dialog,
    elements_from_markup,
    link,
    rows,
    search,
    tab,
)
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until

COUNT_CLICKS = "document.addEventListener('click', () => { window.clicks = (window.clicks ?? 0) + 1; }, true)"
NOTE_METHODS = """() => {
  const real = fetch;
  window.methods = [];
  window.fetch = (path, options) => (methods.push(options.method), real(path, options));
}"""


def until(state, *jobs):
    block_until(lambda: all(job.info().state == state for job in jobs))


@pytest.fixture
def shop(cluster, client):
    """An app with a worker. Three jobs have failed in one place and one in another, and one is done."""
    name = f"shop-{uuid.uuid4().hex[:6]}"
    app = App(name, bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=WAIT_SECONDS)
    sizes, ended = {"small": 64}, threading.Event()

    @app.task(name="shop.resize", retries=[0.01])
    def resize(photo: str, size: str) -> dict[str, int]:
        return {photo: sizes[size]}

    @app.task(name="shop.charge", retries=0)
    def charge(note: str, card: bytes) -> None:
        raise ValueError(f"{note} {LONG} {len(card)}")

    @app.task(name="shop.export")
    def export() -> None:
        current().progress(3, of=4, note="rows")
        ended.wait()

    with working(app), ExitStack() as stack:
        stack.callback(ended.set)
        alike = [resize.enqueue(f"photo-{number}.jpg", "large") for number in range(3)]
        other, done = charge.enqueue(f"{MARKUP} {FOREIGN}", b"\xff\0"), resize.enqueue("cat.jpg", "small")
        until("failed", other, *alike)
        until("done", done)
        topic = f"tasks.{name}.queue-default"
        block_until(lambda: client.admin.describe_queue(topic, topic).dead == 4)
        yield SimpleNamespace(
            name=name, sizes=sizes, resize=resize, export=export, alike=alike, other=other, done=done
        )
    app.close()


def test_why_a_job_failed_and_retrying_all_like_it_takes_four_clicks_from_the_overview(console, shop):
    shop.sizes["large"] = 1024
    rules = (f"administer {kind}:tasks.{shop.name}.*" for kind in ("topic", "group"))
    page = console.open("/", token=console.token(*rules))  # so the overview has nothing of other tests
    page.evaluate(COUNT_CLICKS)
    page.locator(f"main a[href='#/tasks/{shop.name}?tab=failures']").first.click()
    expect(rows(page, "KeyError")).to_contain_text("in resize")
    link(page, "KeyError").click()
    expect(page.get_by_label("Traceback of attempt 2")).to_contain_text("return {photo: sizes[size]}")
    button(page, "Retry all similar").click()
    rule = re.compile(r"any KeyError of task shop\.resize at \S+ in resize, whatever its message")
    expect(dialog(page)).to_contain_text(rule)
    expect(dialog(page)).not_to_contain_text("differ")
    button(dialog(page), "Retry 3 jobs").click()
    until("done", *shop.alike)
    assert shop.other.info().state == "failed"
    assert page.evaluate("window.clicks") <= 4


@pytest.mark.gate
def test_an_app_shows_its_jobs_failures_workers_and_tasks(console, shop):
    page = console.open("/tasks")
    search(page, shop.name)
    expect(rows(page)).to_have_count(1)
    console.check("apps")
    link(page, shop.name).click()
    expect(rows(page)).to_have_count(5)
    expect(link(page, "Failed 4")).to_be_visible()
    console.check("jobs")
    link(page, "Done 1").click()
    expect(rows(page)).to_have_count(1)
    link(rows(page), "shop.resize").click()
    expect(page.get_by_label("Result")).to_contain_text("64")
    page.go_back()
    tab(page, "Workers").click()
    expect(rows(page, "default")).to_contain_text("16")
    console.check("app-workers")
    page.locator("main a[href$='tab=tasks']").click()
    expect(rows(page, "shop.resize")).to_contain_text("photo: str, size: str")
    tab(page, "Latency").click()
    expect(rows(page)).to_contain_text(["shop.resize"])
    console.check("app-latency")
    tab(page, "Failures").click()
    expect(rows(page, "Error")).to_have_count(2)
    console.check("app-failures")
    link(page, "ValueError").click()
    expect(page.get_by_label("Traceback of attempt 1")).to_contain_text(f"{MARKUP} {FOREIGN} {LONG}")
    expect(page.get_by_role("list", name="Timeline")).to_contain_text("Attempt 1 failed: ValueError")
    expect(page.locator("main")).not_to_contain_text("queue-default")
    page.get_by_text("Message and trace").click()
    expect(page.get_by_role("table", name="Consumers")).to_contain_text("dead")
    expect(elements_from_markup(page)).to_have_count(0)
    console.check("job")


def test_jobs_are_retried_cancelled_and_purged_and_their_queue_paused(console, shop):
    first, second, third = (
        shop.resize.using(delay=3600).enqueue(name, "small") for name in ("a", "bb-1", "bb-2")
    )
    shop.sizes["large"] = 1024
    page = console.open(f"/tasks/{shop.name}?tab=jobs&state=scheduled")
    expect(rows(page)).to_have_count(3)
    search(page, '"bb-')
    button(page, "Cancel matching").click()
    button(dialog(page), "Cancel 2 jobs").click()
    until("cancelled", second, third)
    assert first.info().state == "scheduled"
    search(page, "")
    button(rows(page, first.id), "Cancel job").click()
    button(dialog(page), "Cancel 1 job").click()
    until("cancelled", first)
    page.locator("main a[href$='state=failed']").click()
    button(rows(page, shop.alike[0].id), "Retry").click()
    until("done", shop.alike[0])
    button(rows(page, shop.other.id), "Purge").click()
    button(dialog(page), "Purge 1 job").click()
    expect(rows(page)).to_have_count(2)
    tab(page, "Queues").click()
    button(rows(page, "default"), "Pause").click()
    expect(rows(page, "default")).to_contain_text("paused")


def test_a_double_click_does_not_retry_the_job_that_moves_under_the_pointer(console, shop):
    shop.sizes["large"] = 1024
    page = console.open(f"/tasks/{shop.name}?tab=jobs&state=failed&task=shop.resize")
    expect(rows(page)).to_have_count(3)
    button(rows(page).first, "Retry").click()
    expect(rows(page)).to_have_count(2)
    page.evaluate(NOTE_METHODS)
    button(rows(page).first, "Retry").dispatch_event("click", {"detail": 2})
    assert "POST" not in page.evaluate("window.methods")


def test_a_running_job_shows_its_progress(console, shop):
    job = shop.export.enqueue()
    block_until(lambda: job.info().progress)
    page = console.open(f"/tasks/{shop.name}?tab=jobs&state=running")
    link(rows(page), "shop.export").click()
    expect(page.get_by_role("progressbar", name="Progress")).to_have_attribute("value", "0.75")
    expect(page.locator("main")).to_contain_text("3 of 4, rows")
    expect(button(page, "Cancel job")).to_be_visible()


def test_a_reader_sees_why_jobs_failed_and_no_button_that_changes_them(console, shop):
    page = console.open(f"/tasks/{shop.name}?tab=jobs&state=failed", token=console.token(*READER))
    expect(rows(page)).to_have_count(4)
    expect(changing_buttons(page)).to_have_count(0)
    tab(page, "Queues").click()
    expect(rows(page, "working")).to_have_count(1)
    expect(changing_buttons(page)).to_have_count(0)
    tab(page, "Failures").click()
    expect(link(page, "KeyError")).to_be_visible()
    expect(changing_buttons(page)).to_have_count(0)
    link(page, "KeyError").click()
    expect(page.get_by_label("Traceback of attempt 2")).to_be_visible()
    expect(changing_buttons(page)).to_have_count(0)


def test_a_job_says_why_it_waits_and_a_worker_of_two_queues_is_one(console, cluster, name):
    with closing(App(name, bootstrap=cluster.bootstrap, token=cluster.admin_token)) as app:
        tasks = [app.task(name=f"shop.{it}", queue=it)(lambda: None) for it in ("mail", "images", "reports")]
        viewer = console.token("view topic:*", "view group:*")
        with working(app, queues=["mail", "images"]):
            page = console.open(f"/tasks/{name}/{tasks[2].enqueue().id}", token=viewer)
            expect(page.locator("main .notice")).to_contain_text(
                "No worker is running for its queue 'reports'."
            )
            console.check("waiting-job")
            link(page, "View workers").click()
            expect(tab(page, "Workers")).to_have_text("Workers 1")
            expect(rows(page)).to_contain_text(["images, mail"])
            expect(rows(page)).to_have_count(1)


@pytest.mark.gate
def test_a_job_with_steps_gets_a_signal_and_is_retried_from_a_step(console, cluster):
    name, charged = f"shop-{uuid.uuid4().hex[:6]}", []
    app = App(name, bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=WAIT_SECONDS)

    @app.task(retries=0)
    def fulfil() -> int:
        current().step(MARKUP, charged.append, 1)
        amount = current().wait("approved", int, timeout=3600)
        return current().step("ship", lambda: 12 // amount)

    with closing(app), working(app):
        job = fulfil.enqueue()
        for value, state in (("0", "failed"), ("4", "done")):
            block_until(lambda: job.info().waits_for == "signal")
            page = console.open(f"/tasks/{name}/{job.id}")
            expect(page.locator("main")).to_contain_text("It waits for the signal 'approved', for up to")
            expect(elements_from_markup(page)).to_have_count(0)
            console.check("job-with-steps")
            head = page.locator(".page-head")
            expect(head.get_by_role("button")).to_have_text(["Send signal", "Cancel job"])
            button(head if state == "done" else rows(page, "approved"), "Send signal").click()
            dialog(page).get_by_label("Value").fill(value)
            button(dialog(page), "Send").click()
            until(state, job)
            if state == "failed":
                button(rows(page, "approved"), "Retry from here").click()
                button(dialog(page), "Retry from step").click()
        assert (job.result(), charged) == (3, [1])


def test_a_periodic_task_runs_at_a_click_and_its_job_is_found_without_its_app(console, cluster, shop):
    name = f"nightly-{uuid.uuid4().hex[:6]}"
    app = App(name, bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=WAIT_SECONDS)
    app.task(name="report", cron="0 3 29 2 *")(lambda: "sent")
    app.task(name="plain")(lambda: None)
    console.expect_refusal(404)
    with closing(app), working(app):
        page = console.open(f"/tasks/{name}?tab=tasks")
        expect(rows(page)).to_have_count(2)
        console.check("declared-tasks")
        page.get_by_role("button", name="Run now").click()
        (job,) = block_until(lambda: app.jobs(state="done"))
    assert (job.task, job.result) == ("report", "sent")
    expect(page).to_have_url(re.compile(f"/tasks/{name}/{job.id}$"))

    page.goto("/#/tasks")
    page.get_by_label("Find a job in any app").fill("no/such job")
    button(page, "Find").click()
    expect(page.get_by_text("Job no/such job was not found.")).to_be_visible()
    console.check("find-job")
    page.get_by_label("Find a job in any app").fill(f" {shop.other.id} ")
    button(page, "Find").click()
    expect(page).to_have_url(re.compile(f"/tasks/{shop.name}/{shop.other.id}$"))


def test_failures_are_charted_by_task(console, shop):
    page = console.open(f"/tasks/{shop.name}?tab=failures")
    chart = re.compile(
        "^Failed attempts per minute, by task: shop.resize up to [1-9].*shop.charge up to [1-9]"
    )
    expect(page.get_by_role("img", name=chart)).to_be_visible()


def test_the_topics_of_an_app_are_not_main_topics(console, shop):
    page = console.open(f"/topics?topics.q={shop.name}")
    expect(page.locator(".empty")).to_have_text("Nothing matches the filter.")
    page.get_by_label("Topic type").select_option("true")
    for name in ("state", "queue-default"):
        expect(link(page, f"tasks.{shop.name}.{name}")).to_be_visible()


def test_jobs_that_await_a_retry_are_retried_now_singly_or_by_queue(console, cluster, name):
    app = App(name, bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=WAIT_SECONDS)
    is_fixed = threading.Event()

    @app.task(retries=[3600])
    def notify() -> None:
        if not is_fixed.is_set():
            raise ConnectionError

    with closing(app), working(app):
        first, second, third = jobs = [
            notify.using(priority=it).enqueue() for it in ("high", "normal", "low")
        ]
        block_until(lambda: all(job.info().waits_for == "retry" for job in jobs))
        is_fixed.set()
        page = console.open(f"/tasks/{name}/{first.id}")
        expect(page.locator(".page-head").get_by_role("button").first).to_have_text("Retry now")
        button(page, "Retry now").click()
        until("done", first)
        page.goto(f"/#/tasks/{name}?tab=jobs&state=retrying")
        button(rows(page, second.id), "Retry now").click()
        until("done", second)
        assert third.info().state == "retrying"
        tab(page, "Queues").click()
        button(rows(page, "working"), "Retry now").click()
        until("done", third)


def test_a_blocked_job_leads_to_its_blocker_and_its_value_is_released_and_paused(console, cluster):
    name = f"ledger-{uuid.uuid4().hex[:6]}"
    with closing(
        App(name, bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=WAIT_SECONDS)
    ) as app:

        @app.task(name="book", order="{account}", on_failed="pause", retries=0)
        def book(account: str, divisor: int) -> float:
            return 1 / divisor

        with working(app):
            first, second = book.enqueue("ann", 0), book.enqueue("ann", 1)
            until("failed", first)
            page = console.open(f"/tasks/{name}?tab=jobs&field=account%3Dann&jobs.q=book")
            link(page, "Waiting 1").click()
            expect(button(page, "Cancel matching")).to_be_visible()
            expect(page).to_have_url(re.compile(r"field=account%3Dann.*jobs\.q=book"))
            link(rows(page), "book").click()
            expect(page.locator("main")).to_contain_text("ZeroDivisionError")
            console.check("blocked-job")
            link(page, f"book {first.id}").click()
            button(page.locator(".page-head"), "Skip job").click()
            button(dialog(page), "Skip job").click()
            until("done", second)

            page = console.open(f"/tasks/{name}?tab=paused")
            button(page, "Pause an order value").click()
            dialog(page).get_by_label("Order value").fill("bob")
            button(dialog(page), "Pause").click()
            expect(rows(page)).to_contain_text(["bob"])
            console.check("paused-orders")


def test_resuming_skips_no_job_and_a_skip_affects_only_the_job_that_it_shows(console, cluster, name):
    console.expect_refusal(404)
    app = App(name, bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=WAIT_SECONDS)

    @app.task(name="book", order="{account}", on_failed="pause", retries=0)
    def book(account: str, entry: int) -> None:
        raise KeyError(account, entry)

    with closing(app), working(app):
        first, second, third = (book.enqueue("ann", entry) for entry in range(3))
        until("failed", first)
        one, other = console.open(f"/tasks/{name}/{third.id}"), console.open(f"/tasks/{name}?tab=paused")
        button(one, "Resume order").click()
        expect(one.locator(".toast")).to_contain_text("still holds")
        for page in (one, other):
            button(page, "Skip job").click()
            expect(dialog(page)).to_contain_text(first.id)
        button(dialog(one), "Skip job").click()
        until("failed", second)
        button(dialog(other), "Skip job").click()
        expect(dialog(other).get_by_role("alert")).to_be_visible()
        expect(rows(other)).to_contain_text([second.id])
        assert third.info().state == "scheduled"


def test_retry_now_ends_a_snooze_but_fails_while_the_order_value_is_paused(console, cluster, gateway, name):
    console.expect_refusal(400)
    app = App(name, bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=WAIT_SECONDS)
    outcomes = [Snooze(3600), ConnectionError()]

    @app.task(name="sync", order="{account}", retries=[3600])
    def sync(account: str) -> None:
        if outcomes:
            raise outcomes.pop(0)

    with closing(app), working(app):
        job, delayed = sync.enqueue("ann"), sync.using(delay=3600).enqueue("bob")
        block_until(lambda: job.info().waits_for == "time")
        assert gateway.ok("GET", f"/v1/apps/{name}/jobs/{delayed.id}/message")["id"] is None
        page = console.open(f"/tasks/{name}/{job.id}")
        button(page, "Retry now").click()
        block_until(lambda: job.info().waits_for == "retry")
        button(page, "Pause order").click()
        expect(button(page, "Resume order")).to_be_visible()
        button(page, "Retry now").click()
        expect(page.locator(".toast", has_text="Retry now failed")).to_contain_text("paused")
        button(page, "Resume order").click()
        expect(button(page, "Pause order")).to_be_visible()
        button(page, "Retry now").click()
        until("done", job)

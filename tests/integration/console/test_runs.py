"""A job's run as bars, its channels, and the lists of jobs that wait, with a real worker."""

from __future__ import annotations

import threading
from contextlib import closing, suppress

import pytest
from playwright.sync_api import expect

from millpond.tasks import App, JobCancelled, SignalTimeout, current
from tests.integration.console.looking import (
    FOREIGN,
    MARKUP,
    READER,
    button,
    dialog,
    elements_from_markup,
    link,
    rows,
)
from tests.integration.tasks.conftest import working
from tests.support.waiting import WAIT_SECONDS, block_until

KINDS = "(bars) => bars.map((bar) => bar.className.replace('bar bar-', '')).filter((kind) => kind !== 'idle')"


@pytest.fixture
def app(cluster, name):
    with closing(
        App(name, bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=WAIT_SECONDS)
    ) as it:
        yield it


@pytest.fixture
def chat(app):
    """A task with a worker. It takes two messages, and waits for a signal when it is cancelled."""

    @app.task(name="shop.chat")
    def chat() -> list[object]:
        try:
            return [current().receive_message(f"turn {turn}", channel=MARKUP) for turn in range(2)]
        except JobCancelled:
            with current().undoing():
                current().wait("undone")
            raise

    with working(app):
        yield chat


def run_rows(page, text=None):
    return page.locator(".run-row:not(.run-axis)", has_text=text)


def kinds(row):
    """The kinds of a row's bars. The time before a job's start can be too short to have one."""
    expect(row).to_have_count(1)
    return row.locator(".bar").evaluate_all(KINDS)


def edges(bar):
    box = bar.bounding_box()
    return box["x"], box["x"] + box["width"]


def test_a_run_has_its_attempts_tries_waits_and_children_on_one_axis(console, app):
    failures = {"step", "job", "child"}

    def fail_once(what: str) -> None:
        if what in failures:
            failures.remove(what)
            raise OSError(MARKUP)

    @app.task(name="shop.part", retries=[0.05])
    def part(label: str) -> None:
        current().sleep("inner", 0.2)
        fail_once(label)

    @app.task(name="shop.order", retries=[0.05])
    def order() -> None:
        job = current()
        job.using(retries=[0.05]).step(f"{MARKUP} {FOREIGN}", fail_once, "step")
        fail_once("job")
        job.sleep("rest", 0.05)
        with suppress(SignalTimeout):
            job.wait("approved", timeout=0.05)
        job.call_many("parts", [part.later("child"), part.later(MARKUP)])
        job.receive_message("answer", channel="chat")

    with working(app):
        job = order.enqueue()
        job.send_message("chat")
        job.result()
    page = console.open(f"/tasks/{app.name}/{job.id}", token=console.token(*READER))
    for text, wanted in {
        "shop.order": ["failed", "retry", "done"],
        FOREIGN: ["failed", "retry", "done"],
        "rest": ["sleep"],
        "approved": ["signal", "failed"],
        "parts": ["jobs"],
        "answer": ["message"],
    }.items():
        assert kinds(run_rows(page, text)) == wanted, text
    assert MARKUP in run_rows(page, FOREIGN).locator(".bar-failed").get_attribute("title")
    expect(page.get_by_role("list", name="Legend")).to_contain_text("Between attempts")

    button(page, "Open parts").click()
    expect(run_rows(page, "shop.part")).to_have_count(2)
    button(run_rows(page, '"child"'), "Open shop.part").click()
    assert kinds(run_rows(page, "inner")) == ["sleep"]
    assert kinds(run_rows(page, '"child"')) == ["failed", "retry", "done"]
    outer, inner = (edges(run_rows(page, text).locator(".bar")) for text in ("parts", "inner"))
    assert outer[0] <= inner[0] < inner[1] <= outer[1]
    expect(elements_from_markup(page)).to_have_count(0)
    console.check("run")

    page.get_by_role("button", name="zoom to inner").click()
    expect(run_rows(page, "rest").locator(".bar")).to_have_count(0)
    zoomed = run_rows(page, "inner")
    assert edges(zoomed.locator(".bar")) == pytest.approx(edges(zoomed.locator(".run-track")), abs=1)
    button(page, "Reset zoom").click()
    expect(run_rows(page, "rest").locator(".bar")).to_have_count(1)


def test_thousands_of_steps_and_many_children_come_in_pages(console, app):
    @app.task(name="shop.part")
    def part(number: int) -> None: ...

    @app.task(name="shop.load")
    def load() -> None:
        job = current()
        job.step("large", lambda: "x" * 600_000)
        for number in range(2000):
            job.sleep(f"row {number}", 0)
        job.step("larger", lambda: "x" * 700_000)
        job.call_many("none", [])
        job.call_many("parts", [part.later(number) for number in range(25)])

    with working(app):
        job = load.enqueue()
        job.result()
    console.expect_refusal(404)
    page = console.open(f"/tasks/{app.name}/{job.id}")
    run = page.get_by_role("group", name="Run")
    expect(run).to_contain_text("1,955\N{EN DASH}2,004 of 2,004")
    expect(run_rows(page)).to_have_count(51)
    expect(rows(page, "larger")).to_contain_text("684 KiB, too large to show here")
    button(run, "Open none").click()
    expect(run).to_contain_text("No child jobs")
    button(run, "Open parts").click()
    expect(run_rows(page, "shop.part")).to_have_count(20)
    button(run, "Next children").click()
    expect(run_rows(page, "shop.part")).to_contain_text([f":{number}}}" for number in range(20, 25)])
    expect(run_rows(page, "shop.part")).to_have_count(5)
    button(run, "First").click()
    expect(run_rows(page).nth(1)).to_contain_text("large")
    button(run, "Later").click()
    expect(run_rows(page).nth(1)).to_contain_text("row 49")


def test_a_form_sends_messages_and_one_whose_answer_was_lost_counts_once(console, app, chat):
    def lose_answer(route) -> None:
        route.fetch()
        route.abort()

    job = chat.enqueue()
    job.send_message("other")
    block_until(lambda: job.info().step == "turn 0")
    page = console.open(f"/tasks/{app.name}/{job.id}", token=console.token(*READER))
    expect(page.locator(".facts")).to_contain_text("Unread messages1 on ")
    expect(button(page, "Send message")).to_have_count(0)

    page = console.open(f"/tasks/{app.name}/{job.id}")
    button(rows(page, "turn 0"), "Send message").click()
    expect(dialog(page).get_by_label("Channel")).to_have_value(MARKUP)
    dialog(page).get_by_label("Value").fill("yes")
    button(dialog(page), "Send").click()
    expect(dialog(page)).to_contain_text("The value is not valid JSON")
    console.check("send-to-channel")
    console.expect_refusal("ERR_FAILED")
    page.route("**/messages", lose_answer, times=1)
    dialog(page).get_by_label("Value").fill('"yes"')
    button(dialog(page), "Send").click()
    expect(dialog(page)).to_contain_text("may or may not")
    button(dialog(page), "Send").click()
    expect(dialog(page)).to_have_count(0)
    button(page.locator(".page-head"), "Send message").click()
    dialog(page).get_by_label("Value").fill("12345678901234567891")
    button(dialog(page), "Send").click()
    assert job.result() == ["yes", 12345678901234567891]
    expect(elements_from_markup(page)).to_have_count(0)


def test_waiting_jobs_have_their_own_list_and_a_cancellation_can_be_forced(console, app, chat):
    waiting = chat.enqueue()
    delayed = [chat.using(delay=3600).enqueue() for _ in range(2)]
    block_until(lambda: waiting.info().step == "turn 0")
    page = console.open(f"/tasks/{app.name}")
    link(page, "Delayed 2").click()
    expect(rows(page)).to_have_count(2)
    button(page, "Cancel all").click()
    expect(dialog(page)).to_contain_text("All delayed jobs.")
    button(dialog(page), "Cancel 2 jobs").click()
    block_until(lambda: all(job.info().state == "cancelled" for job in delayed))
    link(page, "Waiting 1").click()
    expect(rows(page)).to_contain_text(["In step turn 0"])

    button(rows(page), "Cancel job").click()
    button(dialog(page), "Cancel 1 job").click()
    expect(page.locator(".toasts")).to_contain_text("has undone its steps")
    block_until(lambda: waiting.info().step == "undone")
    page.reload()
    button(rows(page, "undone"), "Cancel job").click()
    dialog(page).get_by_label("Force").check()
    console.check("force-cancel")
    button(dialog(page), "Cancel 1 job").click()
    block_until(lambda: waiting.info().state == "cancelled")


def test_a_stuck_parent_leads_to_the_step_in_which_its_child_hangs(console, app):
    answered = threading.Event()

    @app.task(name="shop.charge")
    def charge(cents: int) -> None:
        current().step("reserve", int)
        current().step("ask the bank", answered.wait, WAIT_SECONDS)

    @app.task(name="shop.order")
    def order() -> None:
        current().step("check stock", int)
        current().call_many("payment", [charge.later(4900)])

    with working(app):
        job = order.enqueue()
        try:
            block_until(lambda: any(child.step for child in job.info().children))
            page = console.open(f"/tasks/{app.name}/{job.id}")
            children = page.get_by_role("table", name="Unfinished child jobs")
            expect(children).to_contain_text("and is in its step 'ask the bank'")
            console.check("stuck-parent")
            children.get_by_role("link", name="shop.charge").click()
            expect(page.get_by_text("Current step: 'ask the bank', started")).to_be_visible()
            assert kinds(run_rows(page, "ask the bank")) == ["running"]
            console.check("stuck-child")
        finally:
            answered.set()

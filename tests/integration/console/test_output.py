"""The output of a job on its page, and in an `EventSource`."""

from __future__ import annotations

import uuid
from contextlib import closing

import pytest
from playwright.sync_api import expect

from millpond.tasks import App
from tests.integration.console.looking import FOREIGN, LONG, MARKUP, button, elements_from_markup
from tests.integration.tasks.conftest import working
from tests.support.emitting import add_speaker
from tests.support.gateway import running
from tests.support.waiting import WAIT_SECONDS

LISTEN = """(path) => new Promise((resolve) => {
  const seen = [];
  const source = new EventSource(path);
  for (const name of ["message", "restart", "end"]) {
    source.addEventListener(name, (event) => seen.push(JSON.parse(event.data).value ?? name));
  }
  source.onerror = () => source.readyState === EventSource.CLOSED && resolve(seen);
})"""


@pytest.fixture
def speak(cluster):
    name = f"shop-{uuid.uuid4().hex[:6]}"
    with closing(
        App(name, bootstrap=cluster.bootstrap, token=cluster.admin_token, timeout=WAIT_SECONDS)
    ) as app:
        task = add_speaker(app)
        with working(app):
            yield task


def output_of(page):
    return page.get_by_role("group", name="Output", exact=True)


def test_the_output_is_text_that_grows_through_a_restart_and_a_new_gateway(console, cluster, speak):
    job = speak.enqueue([MARKUP, " ", FOREIGN], ["a draft"], [{"n": 2**70}, "The ", "end. ", LONG])
    console.expect_refusal("ERR_CONNECTION")
    with running(cluster.bootstrap) as first:
        page = console.open(f"/tasks/{speak.app.name}/{job.id}", token=cluster.admin_token, gateway=first)
        expect(output_of(page)).to_have_text(f"{MARKUP} {FOREIGN}")
    expect(page.get_by_text("Refresh failed: The gateway is not responding.")).to_be_visible()
    job.signal("go")
    with running(cluster.bootstrap, "--http", first.address):
        expect(output_of(page)).to_contain_text(LONG)
        assert output_of(page).text_content() == f'{MARKUP} {FOREIGN}\n{{"n":{2**70}}}\nThe end. {LONG}'
        expect(page.get_by_text("1 restart: ")).to_be_visible()
        expect(page.get_by_role("heading", name="Result")).to_be_visible()
        expect(elements_from_markup(page)).to_have_count(0)
        console.check("job-output")


def test_the_page_keeps_the_end_of_a_long_output_and_follows_a_retry(console, speak):
    job = speak.enqueue(["early ", *["word " * 10_000] * 5, "late"], [], [" again"])
    job.signal("go", "fail")
    page = console.open(f"/tasks/{speak.app.name}/{job.id}")
    expect(output_of(page)).to_contain_text("late")
    expect(page.get_by_text("Showing only the last 100,000 characters")).to_be_visible()
    assert output_of(page).text_content() == ("word " * 20_000 + "late")[-100_000:]
    expect(button(page, "Retry")).to_be_visible()
    job.retry(from_step="go")
    job.signal("go")
    expect(output_of(page)).to_contain_text("late again")


def test_an_event_source_that_is_never_closed_gets_each_event_once_and_stops(console, gateway, speak):
    job = speak.enqueue(["a"], ["b"], ["c"])
    job.signal("go")
    page = console.open("/tasks")
    page.set_extra_http_headers({"Authorization": f"Bearer {gateway.token}"})  # as a proxy would
    seen = page.evaluate(LISTEN, f"/v1/apps/{speak.app.name}/jobs/{job.id}/output")
    assert seen == ["a", "b", "restart", "c", "end"]

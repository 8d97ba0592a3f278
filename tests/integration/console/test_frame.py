"""What all views share: signing in, addresses, refreshing, lost connections, themes and the keyboard."""

import json
import re
import secrets

import pytest
from playwright.sync_api import expect

from tests.support.browser import PHONE, Console


def test_a_token_or_a_password_signs_in(console, gateway, client, name):
    console.expect_refusal(401)
    client.admin.create_user(name, "a long: pässword")
    page = console.open("/brokers", token="")
    secret = page.get_by_label("Token or password")
    secret.fill("mpt_wrong")
    secret.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("Invalid token or password")
    console.check("sign-in")
    secret.fill(gateway.token)
    secret.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_have_text("Brokers")
    page.get_by_role("button", name="Sign out").click()
    page.get_by_label("User").fill(name)
    secret.fill("a long: pässword")
    secret.press("Enter")
    expect(page.get_by_role("banner")).to_contain_text(name)


def test_filters_and_pages_have_addresses_and_back_restores_them(console, gateway, name):
    for number in range(55):
        gateway.ok("POST", "/v1/topics", {"name": f"{name}-{number:02}", "partitions": 1})
    page = console.open("/topics")
    page.get_by_label("Filter topics").fill(name)
    expect(page).to_have_url(re.compile(name))
    expect(page.get_by_text("1\N{EN DASH}50 of 55")).to_be_visible()
    page.get_by_role("button", name="Next").click()
    expect(page.get_by_text("51\N{EN DASH}55 of 55")).to_be_visible()
    page.reload()
    expect(page.get_by_text("51\N{EN DASH}55 of 55")).to_be_visible()
    page.go_back()
    last = page.get_by_role("link", name=f"{name}-49")
    last.click()
    expect(page).to_have_title(f"{name}-49 · millpond")
    page.go_back()
    expect(page.get_by_label("Filter topics")).to_have_value(name)
    expect(last).to_be_in_viewport()

    last.focus()
    position = page.evaluate("scrollY")
    gateway.ok("DELETE", f"/v1/topics/{name}-54")
    expect(page.get_by_text("1\N{EN DASH}50 of 54")).to_be_visible()  # a refresh has come
    expect(last).to_be_focused()
    assert page.evaluate("scrollY") == position > 0
    for number in range(54):
        gateway.ok("DELETE", f"/v1/topics/{name}-{number:02}")


def test_a_lost_connection_is_shown_over_the_last_data_until_it_is_back(console):
    console.expect_refusal("ERR_INTERNET_DISCONNECTED")
    page = console.open("/brokers")
    expect(page.get_by_text("1 of 1", exact=True)).to_be_visible()
    page.context.set_offline(True)
    lost = page.get_by_role("alert")
    expect(lost).to_contain_text("Connection lost.")
    expect(page.get_by_text("1 of 1", exact=True)).to_be_visible()
    console.check("lost")
    page.context.set_offline(False)
    expect(lost).to_have_count(0)


def test_a_list_says_when_its_figures_lack_a_broker(console, gateway):
    page = console.open("/brokers")
    answer = gateway.ok("GET", "/v1/summaries/queues") | {"complete": False}
    page.route("**/v1/summaries/queues*", lambda route: route.fulfill(json=answer))
    page.goto("/#/queues")
    expect(page.locator("main")).to_contain_text("counts may be too low")
    expect(page.locator("main")).not_to_contain_text("There are no")


def test_unknown_addresses_and_names_say_so(console):
    console.expect_refusal(404)
    page = console.open("/no/such/%view")
    expect(page.get_by_role("heading", level=1)).to_have_text("Not found")
    page.goto("/#absent")
    expect(page.get_by_role("alert")).to_contain_text(re.compile("Not found.*absent"))


def test_the_chosen_theme_stays(console):
    page = console.open("/brokers")
    page.get_by_label("Theme").select_option("dark")
    page.reload()
    expect(page.locator("body")).to_have_css("background-color", "rgb(15, 20, 25)")


def test_the_keyboard_alone_creates_a_topic(console, name):
    page = console.open("/topics")
    create = page.get_by_role("button", name="Create a topic")
    expect(create).to_be_visible()
    page.keyboard.press("Tab")
    expect(create).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.get_by_label("Name", exact=True)).to_be_focused()
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
    expect(create).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.get_by_label("Name", exact=True)).to_be_focused()
    page.keyboard.type(f"{name}\n")
    expect(page.get_by_role("heading", level=1)).to_have_text(name)


def test_a_dialog_that_opens_before_the_first_paint_stays(console):
    page = console.open("/topics")
    page.add_init_script("""
        const watcher = new MutationObserver(() => {
            const create = document.querySelector("main button.primary");
            if (!create) return;
            watcher.disconnect();
            create.click();
        });
        watcher.observe(document, { childList: true, subtree: true });
    """)
    page.reload()
    expect(page.locator(".spinner")).to_have_count(0)
    expect(page.get_by_label("Name", exact=True)).to_be_focused()


def test_calls_can_be_tried_in_the_documentation_with_the_credential_of_the_console(console, gateway):
    topic = gateway.topic()
    page = console.open("/brokers", phone=True)
    page.goto("/docs")
    route = page.locator("details", has_text="Write one message.")
    route.locator("summary").click()
    route.locator("label", has_text="Idempotency-Key").locator("input").fill("a-name")
    route.locator("textarea").fill(json.dumps({"topic": topic, "value": "tried"}))
    route.get_by_role("button", name="Try it").click()
    expect(route.locator("pre").last).to_contain_text('{"partition":0,"offset":0}')
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]


def test_a_row_that_a_refresh_moves_keeps_the_focus(console, gateway, name):
    for suffix, size in (("a", 300), ("b", 200), ("c", 100)):
        gateway.ok("POST", "/v1/topics", {"name": f"{name}-{suffix}", "partitions": 1})
        gateway.ok("POST", "/produce", {"topic": f"{name}-{suffix}", "value": secrets.token_hex(size)})
    page = console.open(f"/topics?sort=size&topics.q={name}")
    links = page.get_by_role("table").get_by_role("link")
    expect(links).to_have_text([f"{name}-{suffix}" for suffix in "abc"])
    links.last.focus()
    gateway.ok("POST", "/produce", {"topic": f"{name}-c", "value": secrets.token_hex(1000)})
    expect(links.first).to_have_text(f"{name}-c")
    expect(links.first).to_be_focused()


def test_the_policy_stops_an_inline_script_and_that_fails_a_test(browser, gateway):
    console = Console(browser, gateway)
    page = console.open("/brokers")
    with page.expect_console_message(lambda message: "Content Security Policy" in message.text):
        page.evaluate(
            "document.body.append(Object.assign(document.createElement('script'), {text: 'ran = 1'}))"
        )
    assert page.evaluate("globalThis.ran") is None
    with pytest.raises(AssertionError, match="Content Security Policy"):
        console.close()

"""The view of who may do what."""

from __future__ import annotations

import uuid

from playwright.sync_api import expect

from tests.integration.console.looking import (
    FOREIGN,
    LONG,
    MARKUP,
    READER,
    button,
    changing_buttons,
    dialog,
    elements_from_markup,
    rows,
    search,
    tab,
)


def test_a_rule_is_added_checked_and_removed(console, client):
    who, resource = f"anna-{uuid.uuid4().hex[:6]}", f"group:{MARKUP}{FOREIGN}{LONG[:100]}"
    page = console.open(f"/access?rules.q={who}")
    button(page, "Add a rule").click()
    dialog(page).get_by_label("Subject").fill(who)
    dialog(page).get_by_label("Operation").select_option("read")
    dialog(page).get_by_label("Resource").fill(resource)
    button(dialog(page), "Add").click()
    expect(rows(page)).to_contain_text(resource)
    expect(elements_from_markup(page)).to_have_count(0)
    console.check("access")
    tab(page, "Check").click()
    page.get_by_label("Principal").fill(who)
    page.get_by_label("Operation").select_option("read")
    page.get_by_label("Resource").fill(resource)
    button(page, "Check").click()
    expect(page.locator("main")).to_contain_text(f"Allowed: by the rule {who} read {resource}")
    console.check("access-check")
    page.get_by_label("Operation").select_option("administer")
    button(page, "Check").click()
    expect(page.locator("main")).to_contain_text("Denied:")
    tab(page, "Rules").click()
    search(page, who)
    button(rows(page, who), "Remove").click()
    assert client.admin.test_access(who, "read", resource).allowed
    button(dialog(page), "Remove 1 rule").click()
    expect(rows(page, who)).to_have_count(0)
    assert not client.admin.test_access(who, "read", resource).allowed


def test_roles_tokens_users_and_quotas_are_listed(console, client):
    who = f"bob-{uuid.uuid4().hex[:6]}"
    client.admin.add_members("role:billing", who)
    client.admin.create_token(who, expires_in=86_400)
    client.admin.create_user(who, "a long enough password")
    client.admin.set_quota(who, connections=25)
    page = console.open("/access")
    for name, text in (
        ("Roles", "role:billing"),
        ("Users", who),
        ("Tokens", "expires soon"),
        ("Quotas", "0 of 25"),
    ):
        tab(page, name).click()
        expect(tab(page, name)).to_have_attribute("aria-current", "page")
        search(page, who)
        expect(rows(page, who)).to_contain_text(text)
    console.check("access-quotas")


def test_a_reader_sees_its_own_rights_and_an_auditor_the_rules(console):
    page = console.open("/access", token=console.token(*READER))
    expect(rows(page, "topic:*")).to_contain_text("read")
    expect(tab(page, "Rules")).to_have_count(0)
    console.check("access-own")
    page = console.open("/access", token=console.token("read cluster"))
    expect(rows(page, "cluster").first).to_be_visible()
    expect(tab(page, "Tokens")).to_have_count(0)
    expect(changing_buttons(page)).to_have_count(0)

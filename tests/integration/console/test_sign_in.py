"""Signing in at a real identity provider: oidc-provider, which `make console` installs."""

from __future__ import annotations

import base64
import json
import os
import re
import subprocess
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest
from playwright.sync_api import expect

from tests.integration.console.looking import button, dialog, link, rows, tab
from tests.support.gateway import running
from tests.support.waiting import block_until

INSTALLED = os.environ.get("OIDC_PROVIDER")
SECRET = "a secret: with+signs/%"
ANN = "corp:ann@example.com"
JWT = re.compile(r"eyJ[\w-]+\.[\w-]+\.")

pytestmark = pytest.mark.skipif(not INSTALLED, reason="`make console` installs oidc-provider")


@pytest.fixture(scope="module")
def site(cluster):
    """A gateway, the provider's `url`, and the address of the gateway behind a `proxy`."""
    program = (Path(__file__).parent / "provider/serve.mjs").read_text()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MILLPOND_CLIENT_SECRET_OLD_CORP", SECRET)
        with running(cluster.bootstrap) as gateway:
            patch.undo()
            command = ["node", "--input-type=module", "--eval", program, f"http://{gateway.address}", SECRET]
            with subprocess.Popen(command, cwd=INSTALLED, stdout=subprocess.PIPE, text=True) as node:
                try:
                    ready = next(line for line in node.stdout if line.startswith("{"))
                    yield SimpleNamespace(gateway=gateway, **json.loads(ready))
                finally:
                    node.kill()


@pytest.fixture
def open_form(console, client, site):
    """Trust the provider, make its group `support` administrators, and open a page without a credential."""
    console.other_origins += [site.url, site.proxy]
    console.expect_refusal(401)

    def open_form(path="/brokers", issuer="corp", audience="millpond"):
        client.admin.add_issuer(
            issuer, site.url, audience=audience, name_claim="email", groups_claim="groups"
        )
        client.admin.add_rule(f"{issuer}:group:support", "administer", "cluster")
        return console.open(path, token="", gateway=site.gateway)

    yield open_form
    for each in client.admin.list_issuers():
        client.admin.remove_issuer(each.name)


def sign_in(page, person="ann", issuer="corp"):
    button(page, f"Sign in with {issuer}").click()
    page.locator("[name=login]").fill(person)
    page.locator("[name=password]").fill("any")
    button(page, "Sign-in").click()
    button(page, "Continue").click()


def kept_token(page):
    expect(button(page, "Sign out")).to_be_visible()
    shown = page.evaluate("sessionStorage.getItem('millpond-authorization')")
    return base64.b64decode(shown.removeprefix("Basic ")).decode().removeprefix("token:")


def status_with(site, token):
    return site.gateway.call("GET", "/v1/me", Authorization=f"Bearer {token}").status


def test_a_person_signs_in_acts_under_their_name_and_signs_out(open_form, console, cluster, site):
    page = open_form("/access?tab=issuers")
    asked = page.url
    expect(button(page, "Sign in with corp")).to_be_visible()
    console.check("sign-in-provider")
    sign_in(page)
    expect(page.get_by_role("banner")).to_contain_text(ANN)
    expect(rows(page, "corp")).to_contain_text(site.url)
    assert page.url == asked
    console.check("access-issuers")
    tab(page, "Your permissions").click()
    expect(page.locator("main")).to_contain_text("corp:group:support")

    token = kept_token(page)
    assert token.startswith("mpt_")
    kept = [token, page.context.storage_state(), page.evaluate("({...sessionStorage})")]
    assert not JWT.search(json.dumps(kept))
    cookies = [each["name"] for each in page.context.cookies()]
    assert all(each.startswith(("_session", "_interaction")) for each in cookies), "only the provider has any"

    tab(page, "Rules").click()
    button(page, "Add a rule").click()
    dialog(page).get_by_label("Subject").fill("friend-of-ann*")
    dialog(page).get_by_label("Resource").fill("topic:orders")
    button(dialog(page), "Add").click()
    expect(dialog(page)).to_have_count(0)
    expect(page.get_by_role("alert")).to_contain_text("subjects have no wildcards")
    words = ("administrative_call", ANN, "friend-of-ann")
    block_until(lambda: any(all(it in line for it in words) for line in cluster.logs(0).splitlines()))

    assert status_with(site, token) == 200
    with page.expect_event("load"):
        button(page, "Sign out").click()
    expect(button(page, "Sign in with corp")).to_be_visible()
    expect(page.get_by_role("alert")).to_have_count(0)
    assert page.evaluate("sessionStorage.length") == 0
    assert status_with(site, token) == 401


def test_it_works_behind_a_proxy_with_a_prefix(open_form, site):
    page = open_form()
    page.goto(f"{site.proxy}/#/groups")
    sign_in(page)
    expect(page.get_by_role("heading", level=1)).to_have_text("Groups")
    assert page.url == f"{site.proxy}/#/groups"
    link(page, "HTTP API").click()
    expect(page.locator("main")).to_contain_text("/v1/sign-in")


def test_an_expired_token_leads_to_the_form_and_back_to_the_page(open_form, client):
    page = open_form()
    sign_in(page)
    link(page, "Groups").click()
    brief = client.admin.create_token("brief", expires_in=1)  # in place of the one that lasts for hours
    page.evaluate("async (it) => (await import('/static/frame/api.js')).keepCredential('', it)", brief)
    expect(page.get_by_role("alert").filter(has_text="Your credentials are no longer valid")).to_be_visible()
    button(page, "Sign in with corp").click()  # the provider still knows her
    expect(page.get_by_role("banner")).to_contain_text(ANN)
    expect(page.get_by_role("heading", level=1)).to_have_text("Groups")


def test_removing_the_issuer_leads_to_a_form_without_it(open_form, client):
    page = open_form()
    sign_in(page)
    expect(page.get_by_role("banner")).to_contain_text(ANN)
    with page.expect_response("**/v1/sign-in") as offered:
        client.admin.remove_issuer("corp")
    assert offered.value.json() == {"providers": []}
    expect(page.get_by_role("alert")).to_contain_text("no longer valid")


def test_signing_out_says_if_the_token_was_not_revoked(open_form, console):
    console.expect_refusal("ERR_FAILED")
    page = open_form()
    sign_in(page)
    page.route("**/v1/sign-in/revoke", lambda route: route.abort())
    button(page, "Sign out").click()
    expect(page.locator("form").get_by_role("alert")).to_contain_text("may stay valid until it expires")
    assert page.evaluate("sessionStorage.length") == 0


def test_a_client_secret_comes_from_the_environment(open_form, cluster):
    page = open_form(issuer="old-corp", audience="confidential")
    sign_in(page, issuer="old-corp")
    expect(page.get_by_role("banner")).to_contain_text("old-corp:ann@example.com")
    assert SECRET not in cluster.logs(0)


@pytest.mark.parametrize(
    ("person", "audience", "reason"),
    [
        ("bob", "millpond", "corp:bob@example.com.*corp:group:sales"),
        ("newcomer", "millpond", "verified"),
        ("ann", "confidential", "invalid_client"),
    ],
    ids=["no rights", "unverified address", "no client secret"],
)
def test_a_refusal_of_the_broker_is_shown(open_form, console, person, audience, reason):
    page = open_form(audience=audience)
    sign_in(page, person)
    expect(page.get_by_role("alert")).to_contain_text(re.compile(f"with corp failed: .*{reason}"))
    assert page.evaluate("sessionStorage.length") == 0
    console.check(f"sign-in-refused-{person}")


def test_a_refusal_of_the_provider_is_shown_and_the_next_attempt_reaches_the_page(open_form):
    page = open_form()
    button(page, "Sign in with corp").click()
    page.get_by_role("link", name="Cancel").click()
    reason = "corp rejected the sign-in: End-User aborted interaction (access_denied)"
    expect(page.get_by_role("alert")).to_have_text(reason)
    sign_in(page)
    expect(page.get_by_role("heading", level=1)).to_have_text("Brokers")


@pytest.mark.parametrize(
    ("field", "reason"), [("state", "not started in this tab"), ("iss", "not from corp")]
)
def test_the_answer_to_another_attempt_is_refused(open_form, site, field, reason):
    page = open_form()
    with page.expect_request(f"{site.url}/auth?*") as asked:
        button(page, "Sign in with corp").click()
    expect(button(page, "Sign-in")).to_be_visible()
    state = dict(parse_qsl(urlsplit(asked.value.url).query))["state"]
    page.goto("/?" + urlencode({"code": "any", "state": state, "iss": site.url, field: "other"}))
    expect(page.get_by_role("alert")).to_contain_text(reason)


@pytest.mark.parametrize(("field", "reason"), [("verifier", "invalid_grant"), ("nonce", "another sign-in")])
def test_a_code_counts_only_with_its_verifier_and_nonce(open_form, field, reason):
    def change(route):
        body = route.request.post_data_json
        route.continue_(post_data=body and {**body, field: "x" * 43})

    page = open_form()
    page.route("**/v1/sign-in", change)
    sign_in(page)
    expect(page.get_by_role("alert")).to_contain_text(reason)

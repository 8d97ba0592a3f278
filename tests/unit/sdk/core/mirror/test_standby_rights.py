"""A standby gets the grants of its source, and keeps its own administrators (rule M3)."""

from __future__ import annotations

from base64 import b64encode

from millpond._core.mirror.rights import changes_for, grants_in
from millpond.wire.credentials import spare_id_of


def rule(subject, operation="administer", kind="cluster"):
    return {"subject": subject, "operation": operation, "kind": kind}


def user(name, secret="a"):
    return {"name": name, "verifier": secret}


def token(token_id, token_hash):
    return {"request": {"id": token_id, "name": "root", "token_hash": b64encode(token_hash).decode()}}


def members(party, *names):
    return {"party": party, "added": list(names)}


OWN = {"users": [user("root")], "members": [members("role:ops", "root")], "rules": [rule("role:ops")]}


def changes(source, standby=OWN, *, copied=(), namesakes=()):
    found = changes_for(
        grants_in(source, 0),
        grants_in(standby, 0),
        administrators=["root"],
        copied=copied,
        namesakes=namesakes,
    )
    return [grant.key for grant in found.removed], [grant.key for grant in found.added], found.notes


def test_an_administrator_keeps_its_secret_its_role_and_the_rule_of_that_role():
    assert changes({}) == ([], [], [])
    assert changes({"users": [user("root", "other")]}) == ([], [], [])


def test_all_others_lose_what_the_source_lacks_and_their_credentials_first():
    standby = OWN | {"users": [user("root"), user("ann")], "members": [members("role:ops", "ann", "root")]}
    assert changes({}, standby) == (["users ann", "members role:ops ann"], [], [])


def test_a_token_that_an_administrator_has_from_the_source_is_revoked_with_it():
    standby = OWN | {"tokens": [{"request": {"id": "7", "name": "root"}}]}
    assert changes({}, standby) == ([], [], [])
    assert changes({}, standby, copied=["tokens 7"]) == (["tokens 7"], [], [])


def test_a_token_whose_id_is_taken_is_copied_under_another_and_revoked_with_the_sources():
    own = token("admin-1", b"west")
    source = {"tokens": [token("admin-1", b"east")]}
    spare = f"tokens {spare_id_of(b'east')}"
    assert changes(source, OWN | {"tokens": [own]}) == ([], [spare], [])
    standby = OWN | {"tokens": [own, token(spare_id_of(b"east"), b"east")]}
    assert changes(source, standby, copied=[spare]) == ([], [], [])
    assert changes({}, standby, copied=[spare]) == ([spare], [], [])
    assert changes({}, standby) == ([spare], [], [])  # a promotion has dropped the head since


def test_a_token_that_comes_home_is_not_stored_twice():
    source = {"tokens": [token(spare_id_of(b"east"), b"east")]}
    assert changes(source, OWN | {"tokens": [token("admin-1", b"east")]}) == ([], [], [])


def test_an_ordinary_namesake_gets_no_way_in():
    source = {"tokens": [{"request": {"id": "7", "name": "root"}}]}
    removed, added, notes = changes(source, namesakes=["root"])
    assert (removed, added, len(notes)) == ([], [], 1)


def test_no_tenant_confines_an_administrator():
    """Its namesake may sign in with a certificate, of which the source stores nothing."""
    removed, added, notes = changes({"members": [members("tenant:shop", "ann", "root")]})
    assert (removed, added, len(notes)) == ([], ["members tenant:shop ann"], 1)


def test_nobody_joins_a_role_that_administers_only_the_standby():
    source = {"members": [members("role:ops", "ann")]}
    removed, added, notes = changes(source)
    assert (removed, added, len(notes)) == ([], [], 1)
    assert changes(source | {"rules": [rule("role:ops")]}) == ([], ["members role:ops ann"], [])


def test_a_principal_can_sign_in_only_once_it_is_in_its_tenant():
    source = {"users": [user("ann")], "members": [members("tenant:shop", "ann")]}
    assert changes(source) == ([], ["members tenant:shop ann"], [])
    confined = OWN | {"members": OWN["members"] + source["members"]}
    assert changes(source, confined) == ([], ["users ann"], [])


CORP = {"name": "corp", "url": "https://east.invalid", "audience": "east"}


def test_a_new_issuer_waits_for_its_tenants_and_a_present_one_stays():
    parties = [members("role:all", "corp:ann"), members("tenant:acme", "corp:ann")]
    source = {"issuers": [CORP], "members": parties}
    joining = ["members tenant:acme corp:ann", "members role:all corp:ann"]
    assert changes(source, {}) == ([], joining, [])
    assert changes(source, {"members": parties}) == ([], ["issuers corp"], [])
    assert changes(source, {"issuers": [CORP]}) == ([], joining, [])


def test_rights_are_not_copied_to_the_people_of_another_provider_with_the_same_name():
    source = grants_in({"issuers": [CORP], "rules": [rule("corp:ann")]}, 0)

    def changes_with(**settings):
        standby = grants_in({"issuers": [CORP | settings], "rules": [rule("corp:group:ops")]}, 0)
        return changes_for(source, standby, administrators=["corp:group:ops"], copied=(), namesakes=())

    assert [grant.subject for grant in changes_with(audience="west").added] == ["corp:ann"]
    removed, added, (note,) = changes_with(url="https://west.invalid")
    assert removed == added == []
    assert "no access of corp:* is copied" in note

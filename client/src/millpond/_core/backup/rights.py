"""Compares the users, tokens, issuers, rules, members and quotas of a snapshot with those of a cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

HAS_WITHDRAWALS: Final = "has_withdrawals"
"""An entry among a snapshot's requests: whether its cluster may ever have removed a grant."""
IS_SECURED: Final = "is_secured"
"""An entry among a snapshot's requests: whether its cluster required credentials."""
RIGHTS: Final = ("members", "rules", "quotas", "users", "tokens", "issuers")
"""The kinds of requests in a snapshot that grant access, in the order of restoring. Users, tokens and
issuers come last, so that they cannot be used before their tenants confine them.
"""


def absent(stored: Mapping[str, Any], present: Mapping[str, Any], now_ms: int) -> list[str]:
    """List the grants in `stored` that `present` lacks. Expired tokens are ignored."""
    there = {*_describe_grants(present, now_ms)}
    return [name for name in _describe_grants(stored, now_ms) if name not in there]


def without_moved(stored: Mapping[str, Any], present: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Remove from the `stored` rights all principals that belong to another tenant now. Returns the remaining
    rights, and the names of those principals.

    Their rules and credentials would apply in the new tenant. The cluster would also refuse their old
    tenant's whole list of members, and then nothing would confine the other principals on that list.
    """
    now = _tenants_by_principal(present)
    moved = {
        name for name, tenant in _tenants_by_principal(stored).items() if now.get(name, tenant) != tenant
    }
    parties = [
        {**party, "added": [name for name in party.get("added", ()) if name not in moved]}
        for party in stored.get("members", ())
    ]
    # A principal whose issuer exists already must not get a role before its tenant confines it.
    parties.sort(key=lambda party: not party["party"].startswith("tenant:"))
    return {
        **stored,
        "members": [party for party in parties if party["added"]],
        "rules": [rule for rule in stored.get("rules", ()) if rule["subject"] not in moved],
        "users": [user for user in stored.get("users", ()) if user["name"] not in moved],
        "tokens": [token for token in stored.get("tokens", ()) if token["request"]["name"] not in moved],
    }, sorted(moved)


def _tenants_by_principal(requests: Mapping[str, Any]) -> dict[str, str]:
    """The tenant of each principal that has one."""
    parties = (party for party in requests.get("members", ()) if party["party"].startswith("tenant:"))
    return {name: party["party"] for party in parties for name in party.get("added", ())}


def _describe_grants(requests: Mapping[str, Any], now_ms: int) -> Iterator[str]:
    for token in requests.get("tokens", ()):
        if "expires_ms" not in token or int(token["expires_ms"]) > now_ms:
            yield f"token {token['request']['id']} of {token['request']['name']}"
    for user in requests.get("users", ()):
        yield f"user {user['name']}"
    for issuer in requests.get("issuers", ()):
        yield f"issuer {issuer['name']}"
    for rule in requests.get("rules", ()):
        resource = ":".join(filter(None, (rule["kind"], rule.get("name"))))
        yield f"rule {rule['subject']} {rule['operation']} {resource}"
    for party in requests.get("members", ()):
        yield from (f"{member} in {party['party']}" for member in party.get("added", ()))
    for quota in requests.get("quotas", ()):
        yield f"quota of {quota['subject']}"

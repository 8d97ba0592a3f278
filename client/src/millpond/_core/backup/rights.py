"""Compares the users, tokens, rules, members and quotas of a snapshot with those of a cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

RIGHTS: Final = ("members", "rules", "quotas", "users", "tokens")
"""The requests of a snapshot that grant access. Credentials come last, when their tenants confine them."""


def absent(stored: Mapping[str, Any], present: Mapping[str, Any], now_ms: int) -> list[str]:
    """Name what the requests `stored` would add to `present`. Tokens that have expired add nothing."""
    there = {*_named(present, now_ms)}
    return [name for name in _named(stored, now_ms) if name not in there]


def _named(requests: Mapping[str, Any], now_ms: int) -> Iterator[str]:
    for token in requests.get("tokens", ()):
        if "expires_ms" not in token or int(token["expires_ms"]) > now_ms:
            yield f"token {token['request']['id']} of {token['request']['name']}"
    for user in requests.get("users", ()):
        yield f"user {user['name']}"
    for rule in requests.get("rules", ()):
        resource = ":".join(filter(None, (rule["kind"], rule.get("name"))))
        yield f"rule {rule['subject']} {rule['operation']} {resource}"
    for party in requests.get("members", ()):
        yield from (f"{member} in {party['party']}" for member in party.get("added", ()))
    for quota in requests.get("quotas", ()):
        yield f"quota of {quota['subject']}"

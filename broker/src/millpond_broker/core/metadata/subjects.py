"""Detects subjects of rules, and members of roles, that match nobody.

These are only warnings: a certificate can have any name, and an issuer or user may be added later.
"""

from __future__ import annotations

from collections.abc import Iterable

from millpond_broker.core.access.issuers import GROUP
from millpond_broker.core.access.rules import is_principal_subject
from millpond_broker.core.metadata.access import AccessImage


def subject_warnings(subjects: Iterable[str], access: AccessImage) -> list[str]:
    """Return a warning for each subject that no token, user or issuer can match."""
    return [
        f"{subject!r} matches no token, user or JWT: {reason}"
        for subject in sorted(set(filter(is_principal_subject, subjects)))
        if (reason := _why_unmatched(subject, access))
    ]


def _why_unmatched(subject: str, access: AccessImage) -> str | None:
    if "*" in subject:
        return "subjects have no wildcards; use a group or a role"
    prefix, colon, name = subject.partition(":")
    if not colon:
        return _why_needs_issuer(subject, access)
    if prefix not in access.issuers:
        return f"there is no issuer {prefix!r}; write ISSUER:NAME or ISSUER:group:NAME"
    settings = access.issuers[prefix].settings
    if name.startswith(GROUP):
        return None if settings.groups_claim else f"issuer {prefix!r} has no groups claim"
    if settings.name_claim == "email" and "@" not in name:
        return f"issuer {prefix!r} identifies people by email address; a group is {prefix}:group:NAME"
    return None


def _why_needs_issuer(name: str, access: AccessImage) -> str | None:
    by_email = [key for key, issuer in access.issuers.items() if issuer.settings.name_claim == "email"]
    if "@" not in name or not by_email:
        return None
    is_known = name in access.users or any(token.name == name for token in access.tokens.values())
    return None if is_known else f"did you mean {by_email[0]}:{name}?"

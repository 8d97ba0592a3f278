"""The rules about issuers: which settings are valid, and which principal a JWT's claims name (rule A1).

An issuer's principals are `ISSUER:NAME`, and its groups `ISSUER:group:NAME`. No token or user can have such a
name. `access.jwts` checks the signature first.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final

from millpond.wire.errors import InvalidRequest, Unauthenticated
from millpond_broker.core.access.changes import SUBJECT_CHARACTERS_MAX
from millpond_broker.core.access.credentials import Issuer, IssuerSettings
from millpond_broker.core.access.principal import Principal
from millpond_broker.core.access.rules import ROLE, TENANT, Rights

GROUP: Final = "group:"
ISSUERS_MAX: Final = 32
SETTING_CHARACTERS_MAX: Final = 1000
CA_CHARACTERS_MAX: Final = 32_768

_NAME: Final = re.compile(r"[a-z][a-z0-9-]{0,39}", re.ASCII)
_LOOPBACK: Final = r"(localhost|127(\.\d{1,3}){3}|\[::1\])(:\d+)?"
_SECURE_URL: Final = re.compile(rf"(https://[\w.:\[\]-]+|http://{_LOOPBACK})(/[!-~]*)?", re.ASCII)


def check_settings(settings: IssuerSettings, issuers: Mapping[str, Issuer]) -> None:
    """Raise InvalidRequest unless the settings are valid, and can stand beside the other `issuers`."""
    if reason := _why_invalid(settings) or _why_invalid_provider(settings):
        raise InvalidRequest(reason=reason)
    others = [issuer.settings for name, issuer in issuers.items() if name != settings.name]
    if len(others) >= ISSUERS_MAX:
        raise InvalidRequest(reason=f"a cluster can have {ISSUERS_MAX} issuers")
    for other in others:
        if (other.url, other.audience) == (settings.url, settings.audience):
            raise InvalidRequest(reason=f"issuer {other.name!r} already has this provider and audience")


def _why_invalid(settings: IssuerSettings) -> str | None:
    if not _NAME.fullmatch(settings.name):
        return "an issuer's name has up to 40 of the characters a-z 0-9 -, and begins with a letter"
    if f"{settings.name}:" in (ROLE, TENANT):
        return f"no issuer can be named {settings.name!r}, since rules use that word"
    if not settings.audience or not settings.name_claim:
        return "an issuer needs an audience and a name claim"
    for text in settings.url, settings.audience, settings.name_claim, settings.groups_claim:
        if len(text) > SETTING_CHARACTERS_MAX or not text.isprintable() or text != text.strip():
            return f"{text[:100]!r} is too long, or has control characters or spaces at its ends"
    return None


def _why_invalid_provider(settings: IssuerSettings) -> str | None:
    if settings.kubernetes:
        return (
            "an issuer for Kubernetes takes no URL and no authority" if settings.url or settings.ca else None
        )
    if not is_secure_url(settings.url):
        return f"an issuer's URL begins with https://, or with http:// on loopback; not {settings.url!r}"
    if "/.well-known/" in settings.url:
        return f"give the issuer's own URL: {settings.url.partition('/.well-known/')[0]}"
    is_certificates = "BEGIN CERTIFICATE" in settings.ca and "PRIVATE KEY" not in settings.ca
    if settings.ca and (not is_certificates or len(settings.ca) > CA_CHARACTERS_MAX):
        return f"the provider's authority must be only certificates in PEM, up to {CA_CHARACTERS_MAX} bytes"
    return None


def is_secure_url(url: str) -> bool:
    """Whether nobody on the network can forge the answers from this address."""
    return len(url) <= SETTING_CHARACTERS_MAX and _SECURE_URL.fullmatch(url) is not None


def issuer_for_audience(issuers: Sequence[Issuer], claims: Mapping[str, object]) -> Issuer:
    """Return the first of a provider's issuers that the token is meant for. Raises Unauthenticated."""
    for issuer in issuers:
        client_id = claims.get("client_id") if issuer.settings.match_client_id else None
        audiences = claims.get("aud", client_id)
        if issuer.settings.audience in (audiences if isinstance(audiences, list) else [audiences]):
            return issuer
    if "aud" in claims:
        cause = "claim 'aud'"
    elif any(issuer.settings.match_client_id for issuer in issuers):
        cause = "claim 'aud' is missing, and 'client_id' does not match"
    else:
        cause = "claim 'aud' is missing; have the provider add it, or see --match-client-id"
    expected = " or ".join(repr(issuer.settings.audience) for issuer in issuers)
    raise Unauthenticated(reason=f"the token is not for the audience {expected} ({cause})")


def principal_of(settings: IssuerSettings, claims: Mapping[str, object]) -> Principal:
    """Return the principal that verified claims name. Raises Unauthenticated."""
    claimed = _claim(claims, settings.name_claim)
    if not claimed or not isinstance(claimed, str):
        raise Unauthenticated(reason=f"the token has no name in its claim {settings.name_claim!r}")
    # Amazon Cognito writes this claim as a text.
    if settings.name_claim == "email" and claims.get("email_verified") not in (True, "true"):
        raise Unauthenticated(reason="the token's e-mail address is not verified (claim 'email_verified')")
    name = f"{settings.name}:{claimed}"
    if claimed.startswith(GROUP) or not _is_subject(name):
        raise Unauthenticated(reason=f"the token's claim {settings.name_claim!r} is not a valid name")
    listed = _claim(claims, settings.groups_claim) if settings.groups_claim else None
    groups = (
        f"{settings.name}:{GROUP}{group}"
        for group in (listed if isinstance(listed, list) else [listed])
        if isinstance(group, str)
    )
    return Principal(name, "token", is_local=False, groups=frozenset(filter(_is_subject, groups)))


def lacks_claims(settings: IssuerSettings, claims: Mapping[str, object]) -> bool:
    """Whether a claim is missing that `principal_of` reads."""
    names = (
        settings.name_claim,
        settings.groups_claim,
        "email_verified" if settings.name_claim == "email" else "",
    )
    return any(_claim(claims, name) is None for name in names if name)


def _is_subject(name: str) -> bool:
    return len(name) <= SUBJECT_CHARACTERS_MAX and name.isprintable()


def _claim(claims: Mapping[str, object], name: str) -> object:
    """Return the claim of this name, or else a nested one, such as Keycloak's `realm_access.roles`."""
    if name in claims:
        return claims[name]
    outer, _, inner = name.rpartition(".")
    parent = _claim(claims, outer) if outer else None
    return parent.get(inner) if isinstance(parent, dict) else None


def is_local(subject: str, issuers: Mapping[str, Issuer]) -> bool:
    """Whether a name in the rights belongs to none of the issuers."""
    issuer, colon, _ = subject.partition(":")
    return not colon or issuer not in issuers


def is_group(subject: str, issuers: Mapping[str, Issuer]) -> bool:
    """Whether a name in the rights is a group of one of the issuers."""
    return not is_local(subject, issuers) and subject.partition(":")[2].startswith(GROUP)


def groups_in_use(groups: frozenset[str], rights: Rights) -> tuple[str, ...]:
    """Return those of the groups that a rule, a role or a tenant names."""
    named = {rule.subject for rule in rights.rules}.union(*rights.members.values())
    return tuple(sorted(groups & named))

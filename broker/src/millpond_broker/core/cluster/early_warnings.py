"""Describes what will stop a cluster's users if nobody acts: limits that are nearly used, and credentials
that expire.

Each kind of warning is summed up in one line, however many cases there are. `broker` and
`access.client_certificates` report those lines as health problems.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from millpond_broker.core.access.changes import RULES_MAX
from millpond_broker.core.access.credentials import Token
from millpond_broker.core.access.limits import WARNING
from millpond_broker.core.cluster.health_problems import NAMED_MAX
from millpond_broker.core.metadata.credentials import credentials_max
from millpond_broker.core.metadata.image import MetadataImage

DAY_MS: Final = 86_400_000
TOKEN_WARN_MS: Final = 14 * DAY_MS
"""How long before a token expires the warning begins. It never begins before the last quarter of the token's
life.
"""
LIFE_MS_MIN: Final = 7 * DAY_MS
"""Credentials with a shorter life cause no warning. They are meant to expire, or a program replaces them."""


class Use(NamedTuple):
    """How much of a limit is used. `what` names the limit for operators."""

    what: str
    used: int
    maximum: int


def uses_of_access(image: MetadataImage, now_ms: int) -> Iterator[Use]:
    """Yield the use of the limits on tokens, users and rules. Expired tokens give way to new ones."""
    access = image.access
    valid = sum(token.expires_ms is None or now_ms < token.expires_ms for token in access.tokens.values())
    yield Use("tokens", valid, credentials_max(image))
    yield Use("users", len(access.users), credentials_max(image))
    yield Use("rules", len(access.rights.rules), RULES_MAX)


def near_stream_limit(client_ids: Sequence[str], streams_max: int) -> str:
    """Name the client with the most streams if their limit is nearly used, or return "". There is one ID for
    each open stream.
    """
    if len(client_ids) < WARNING * streams_max:
        return ""
    ((client_id, held),) = Counter(client_ids).most_common(1)
    return (
        f"{len(client_ids):,} of {streams_max:,} streams (limits.streams_max); client {client_id!r:.100}"
        f" holds {held:,}. If it leaks producers, restart it, and share one producer per process"
    )


def near_limits(uses: Iterable[Use]) -> str:
    """Describe the limits that are nearly used, the fullest first. Return "" if there is none."""
    near = [use for use in uses if use.maximum > 0 and use.used >= WARNING * use.maximum]
    near.sort(key=lambda use: (-use.used / use.maximum, use.what))
    text = ", ".join(f"{use.what} ({use.used:,} of {use.maximum:,})" for use in near[:NAMED_MAX])
    if len(near) > NAMED_MAX:
        text += f" and {len(near) - NAMED_MAX:,} more"
    return text


def expiring_tokens(tokens: Iterable[Token], now_ms: int) -> str:
    """Describe the tokens that expire soon, or return "". It names none: only administrators list tokens."""
    left_ms = (announced_ms(token.created_ms, token.expires_ms, now_ms, TOKEN_WARN_MS) for token in tokens)
    return expiry_line("token", [left for left in left_ms if left is not None])


def unreached_issuers(image: MetadataImage) -> str:
    """Name the issuers whose latest fetch of keys has failed, or return ""."""
    return ", ".join(name for name, issuer in image.access.issuers.items() if issuer.error)


def expiry_line(what: str, left_ms: Sequence[int]) -> str:
    """Sum up credentials of one kind by the times that they have left. Return "" if there is none."""
    if not left_ms:
        return ""
    days = -(-min(left_ms) // DAY_MS)  # rounded up
    within = "within a day" if days == 1 else f"within {days} days"
    if len(left_ms) == 1:
        return f"a {what} expires {within}"
    return f"{len(left_ms):,} {what}s expire soon, the first {within}"


def announced_ms(created_ms: int, expires_ms: int | None, now_ms: int, warn_ms: int) -> int | None:
    """Return the time that a credential has left, or None if no warning is due. `warn_ms` is how long before
    the expiry the warning begins, at the most.
    """
    if expires_ms is None:
        return None
    life_ms = expires_ms - created_ms
    left_ms = expires_ms - now_ms
    is_near = 0 < left_ms <= min(warn_ms, life_ms // 4)
    return left_ms if is_near and life_ms >= LIFE_MS_MIN else None

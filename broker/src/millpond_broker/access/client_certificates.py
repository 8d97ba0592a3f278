"""Notices clients whose certificates expire soon.

A broker knows only the certificates that clients have presented to it. `broker` reports the expiring ones as
a health problem.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Final

from millpond_broker.core.cluster.early_warnings import DAY_MS, announced_ms, expiry_line
from millpond_broker.observe.logs import event
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

WARN_MS: Final = 30 * DAY_MS
"""How long before it expires a certificate is reported, but only in the last quarter of its life."""
REPLACED_SECONDS: Final = 3600.0
"""If a client name has a newer certificate, the old one is still reported for this long after its last use:
another machine may still have it.
"""
KNOWN_MAX: Final = 20_000
"""How many certificates are remembered. Beyond that, the one that was unused for the longest time is
forgotten.
"""


@dataclass(slots=True)
class _Shown:
    """A certificate that a client has presented. `shown_at` is its last use, on the monotonic clock."""

    name: str
    issued_ms: int
    expires_ms: int
    shown_at: float = 0.0
    is_logged: bool = False


class ClientCertificates:
    """The certificates that clients have shown since the broker's start."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._known: dict[int, _Shown] = {}
        """By the hash of the PEM text, in the order of their last use."""

    def note(self, name: str, pem: bytes) -> None:
        """Remember that a call has come with this verified certificate."""
        from millpond_broker.access.certificates import life_ms  # noqa: PLC0415 - a broker without TLS does not load it

        shown = self._known.pop(hash(pem), None) or _Shown(name, *life_ms(pem))
        shown.shown_at = self._clock.monotonic()
        self._known[hash(pem)] = shown
        if len(self._known) > KNOWN_MAX:
            del self._known[next(iter(self._known))]

    def describe_expiring(self) -> str:
        """Describe the certificates that expire soon, or return "" if there are none.

        The text has no client names. Those go only to the log, once for each certificate.
        """
        now_ms = self._clock.now_ms()
        now = self._clock.monotonic()
        last_end_ms: dict[str, int] = {}
        for each in self._known.values():
            last_end_ms[each.name] = max(each.expires_ms, last_end_ms.get(each.name, 0))
        left_ms = []
        for each in self._known.values():
            has_successor = each.expires_ms < last_end_ms[each.name]
            is_replaced = has_successor and now - each.shown_at > REPLACED_SECONDS
            left = announced_ms(each.issued_ms, each.expires_ms, now_ms, WARN_MS)
            if left is not None and not is_replaced:
                left_ms.append(left)
                _log_once(each)
        return expiry_line("client certificate", left_ms)


def _log_once(shown: _Shown) -> None:
    if not shown.is_logged:
        shown.is_logged = True
        event(
            _log, logging.WARNING, "client_certificate_expires", name=shown.name, expires_ms=shown.expires_ms
        )

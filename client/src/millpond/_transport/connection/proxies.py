"""Recognizes the calls that a proxy has refused or cut. Only the text of gRPC's status tells of that.

Each `Link` (`channel.py`) has a `ProxySigns`, and `stream_pump.py` reports broken streams to it.
"""

from __future__ import annotations

import logging
import math
import re
from collections import deque
from typing import Final

from millpond.wire.errors import ClusterUnavailable, MillpondError, Unauthenticated

BROKEN: Final = "connection broken"
"""The reason of a stream that ended during a write, when gRPC's core hides what has ended it."""
CUTS: Final = 3
CUTS_SECONDS: Final = 300.0
"""If `CUTS` streams are cut within this time, a warning is logged, at most once in this time. It is long
enough for a proxy that cuts a stream once a minute.
"""
TOGETHER_SECONDS: Final = 0.01
"""Cuts within this time count as one: a proxy cuts all streams at once when their broker ends."""

_HTTP_STATUS: Final = re.compile(r"(?:HTTP status|http2 header with status:) (\d{3})")
_RESET: Final = re.compile(r"RST_STREAM with error code (\d+)")
_LIMITS: Final = ("408", "413", "504")
"""The HTTP statuses with which a proxy refuses a request that takes too long or is too large."""

_log: Final = logging.getLogger("millpond")


class ProxySigns:
    """The signs of a proxy at one address."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._cut_at: deque[float] = deque(maxlen=CUTS)
        self._warned_at = -math.inf

    def error_of(self, details: str, what: str, now: float) -> MillpondError | None:
        """Return the error of a call whose status text shows a proxy, or None if the text shows none.

        For calls that ended without a broker's own error. `what` is the method.
        """
        if "http1.x server" in details:
            return None  # that port takes no gRPC at all, whatever status it names
        if reset := _RESET.search(details):
            reason = f"the stream was reset with HTTP/2 error {reset[1]}"
            self.count_cut(what, reason, now)
        elif (status := _HTTP_STATUS.search(details)) and status[1] != "404":  # 404 is an unknown method
            reason = f"a proxy or web server answers with HTTP status {status[1]}"
            if status[1] in ("401", "403"):
                return Unauthenticated(reason=f"at {self._address}, {reason}")
            if status[1] in _LIMITS:
                self.count_cut(what, reason, now)
        else:
            return None
        return ClusterUnavailable(tried={self._address: reason})

    def count_cut(self, what: str, reason: str, now: float) -> None:
        """Note that a stream of the method `what` was cut, and warn if that keeps happening."""
        if self._cut_at and now - self._cut_at[-1] < TOGETHER_SECONDS:
            return
        self._cut_at.append(now)
        window_start = now - CUTS_SECONDS
        keeps_happening = len(self._cut_at) == CUTS and self._cut_at[0] >= window_start
        if keeps_happening and self._warned_at <= window_start:
            self._warned_at = now
            _log.warning(
                "streams to %s keep being cut (%s: %s). If a proxy is in between, lift its limits on the size"
                " and duration of a request, such as client_max_body_size in nginx",
                self._address,
                what,
                reason,
            )

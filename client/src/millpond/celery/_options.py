"""Lists the transport options of Celery that millpond honours, and warns of the others."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

from millpond.celery.session import log

BROKER: Final = "broker_transport_options"
BACKEND: Final = "result_backend_transport_options"

_ANY: Final = object()
_RETRIES: Final = (
    "max_retries",
    "interval_start",
    "interval_step",
    "interval_max",
    "connect_retries_timeout",
)
_POLICY: Final = ("errback", "callback", "on_revive", "retry_errors")
"""kombu itself reads the options in `_RETRIES` and `_POLICY`, and copies each `retry_policy` into the
transport options.
"""
_FOLLOWED: Final[dict[str, dict[str, object]]] = {
    BROKER: {
        **dict.fromkeys(("global_keyprefix", *_RETRIES, *_POLICY), _ANY),
        "confirm_publish": True,
        "queue_order_strategy": "round_robin",
    },
    BACKEND: {"global_keyprefix": _ANY, "result_chord_ordered": True},
}
"""For each of the two settings: the options that are honoured, each with its only honoured value or `_ANY`.
"""
_INSTEAD: Final = {
    "confirm_publish": "every task is confirmed",
    "polling_interval": "the brokers push messages",
    "priority_steps": "the steps are 0, 1 to 5 and 6 to 9; with most_urgent=0 in the address, 0 goes first",
    "queue_order_strategy": "queues take turns; give urgent tasks a priority, or a worker of their own",
    "result_chord_ordered": "results always have the order of the header",
    "retry_policy": "a result waits up to ten minutes for the cluster",
    "socket_connect_timeout": "set broker_connection_timeout",
    "socket_timeout": "set timeout= in the address",
    "visibility_timeout": "a task stays with its worker for as long as that answers",
}
"""For options without effect: what holds instead. It is added to the warning."""


def warn_of_ignored(setting: str, options: Mapping[str, Any] | None) -> None:
    """Warn of each option that has no effect, once per process. Values may be secrets, and are not logged."""
    followed = _FOLLOWED[setting]
    for name, value in dict(options or {}).items():
        if name not in followed or followed[name] not in (_ANY, value):
            _warn(setting, name)


@lru_cache(maxsize=1024)
def _warn(setting: str, name: str) -> None:
    instead = f": {_INSTEAD[name]}" if name in _INSTEAD else ""
    log.warning("%s in %s has no effect on millpond%s", name, setting, instead)

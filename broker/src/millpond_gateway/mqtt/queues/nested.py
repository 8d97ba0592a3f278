"""Reads a queue's settings in the nested form of other brokers, where durations are texts such as "5s".

`flattened` translates them into the flat names of `settings.Settings`, for `making` and `work_queues`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, UnsetType

from millpond.gateways import seconds_in
from millpond_gateway.mqtt.queues.settings import SECONDS_MAX, Backoff, Settings

_ORDERS: Final = {"none": "none", "partition": "key", "strict": "strict"}
_FLAT_NAMES: Final = {
    "total_timeout": "total_timeout",
    "enabled": "dead_letter",
    "topic": "dead_letter_topic",
    "alert_webhook": "webhook",
    "max_message_size": "message_bytes",
    "max_queue_depth": "depth",
    "message_ttl": "ttl",
    "delivery_timeout": "lease",
    "batch_size": "batch",
}
_UNLESS_ZERO: Final = {
    "depth": None,
    "ttl": None,
    "webhook": None,
    "dead_letter_topic": None,
    "total_timeout": SECONDS_MAX,
}
"""For these flat settings, the value that a zero or an empty text in the nested form stands for."""


class _Duration(float):
    """Seconds that were written as text."""


class _Part(msgspec.Struct, forbid_unknown_fields=True):
    """An object of the document. Fields that are absent stay as they are."""

    def given(self) -> dict[str, Any]:
        values = msgspec.structs.asdict(self).items()
        return {
            name: float(value) if isinstance(value, float) else value
            for name, value in values
            if value is not UNSET
        }


class _RetryPolicy(_Part):
    max_retries: Annotated[int, msgspec.Meta(ge=0, le=200)] | UnsetType = UNSET
    initial_backoff: _Duration | UnsetType = UNSET
    max_backoff: _Duration | UnsetType = UNSET
    backoff_multiplier: Annotated[float, msgspec.Meta(ge=1, le=1000)] | UnsetType = UNSET
    total_timeout: _Duration | UnsetType = UNSET


class _DeadLetters(_Part):
    enabled: bool | UnsetType = UNSET
    topic: str | UnsetType = UNSET
    alert_webhook: str | UnsetType = UNSET


class _Limits(_Part):
    max_message_size: int | UnsetType = UNSET
    max_queue_depth: int | UnsetType = UNSET
    message_ttl: _Duration | UnsetType = UNSET


class _Performance(_Part):
    delivery_timeout: _Duration | UnsetType = UNSET
    batch_size: int | UnsetType = UNSET


class _Cluster(_Part):
    consumer_routing_mode: str = "proxy"
    partition_strategy: str = "hash"


class _Document(_Part):
    ordering: Literal["none", "partition", "strict"] | UnsetType = UNSET
    retry_policy: _RetryPolicy = msgspec.field(default_factory=_RetryPolicy)
    dlq_config: _DeadLetters = msgspec.field(default_factory=_DeadLetters)
    limits: _Limits = msgspec.field(default_factory=_Limits)
    performance: _Performance = msgspec.field(default_factory=_Performance)
    cluster: _Cluster = msgspec.field(default_factory=_Cluster)


def flattened(changes: Mapping[str, Any], before: Settings) -> dict[str, Any]:
    """Return changes of settings with the nested ones under their flat names. Raises ValueError."""
    nested = {name: value for name, value in changes.items() if name in _Document.__struct_fields__}
    document = msgspec.convert(nested, _Document, dec_hook=_parse_duration)
    if document.cluster != _Cluster():
        raise ValueError("cluster: any gateway serves any worker (proxy), and keys choose partitions (hash)")
    found: dict[str, Any] = {} if document.ordering is UNSET else {"order": _ORDERS[document.ordering]}
    for part in ("retry_policy", "dlq_config", "limits", "performance"):
        for name, value in getattr(document, part).given().items():
            if (flat := _FLAT_NAMES.get(name)) is not None:
                found[flat] = value or _UNLESS_ZERO.get(flat, value)
                _check_field(Settings, flat, found[flat], written_as=f"{part}.{name}")
            elif name in Backoff.__struct_fields__:
                _check_field(Backoff, name, value, written_as=f"{part}.{name}")
    policy = document.retry_policy.given()
    policy.pop("total_timeout", None)
    if policy:
        count = policy.pop(
            "max_retries", before.retries if isinstance(before.retries, int) else len(before.retries)
        )
        found |= {"retries": count, "backoff": msgspec.structs.asdict(before.backoff or Backoff()) | policy}
    flat_changes = {name: value for name, value in changes.items() if name not in nested}
    if twice := sorted(found.keys() & flat_changes.keys()):
        raise ValueError(f"{twice[0]}: is given under both of its names")
    return flat_changes | found


def _check_field(kind: type[msgspec.Struct], name: str, value: object, *, written_as: str) -> None:
    """Raise ValueError, with the name that the sender used, if a field does not take a value."""
    try:
        msgspec.convert({name: value}, kind)
    except msgspec.ValidationError as error:
        raise ValueError(str(error).replace(f"`$.{name}`", f"`$.{written_as}`")) from None


def _parse_duration(_kind: type, text: object) -> _Duration:
    # In this form a bare number has no agreed unit.
    if not isinstance(text, str) or not (text == "0" or text[-1:].isalpha()):
        raise ValueError(f'{text!r:.40} is not a duration such as "500ms", "5s" or "1h30m"')
    return _Duration(seconds_in(text, "duration"))

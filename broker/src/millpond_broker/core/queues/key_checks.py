"""Checks the changes that concern a queue's paused keys and `on_dead`, before they are proposed (rule Q25).

These errors are not replicated, so they can say what to do. `core/metadata/queues.py` repeats the checks that
must hold in a race between two commands.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from millpond.wire.errors import InvalidConfig, InvalidRequest
from millpond_broker.core.queues.paused_keys import KEY_BYTES_MAX, KEYS_MAX, PausedKeys
from millpond_broker.core.queues.settings import DEFAULTS, ORDERS, QueueSettings


def check_pause(topic: str, group: str, settings: QueueSettings, keys: Sequence[bytes]) -> None:
    """Raise InvalidRequest unless a queue can pause these keys."""
    if settings.order != "key":
        raise InvalidRequest(
            reason=f"only a queue that is ordered by key can pause keys, not one with order={settings.order}."
            f" To change it: millpond queue alter {topic} --group {group} --order key"
        )
    if any(len(key) > KEY_BYTES_MAX for key in keys):
        raise InvalidRequest(reason=f"a key of more than {KEY_BYTES_MAX} bytes cannot be paused")
    may_exceed = len(settings.paused_keys) + len(keys) > KEYS_MAX
    if may_exceed and len(PausedKeys.of(settings.paused_keys).changed(keys)) > KEYS_MAX:
        raise InvalidRequest(
            reason=f"a queue can have {KEYS_MAX} paused keys; resume some, or pause the whole queue"
        )


def check_order(settings: QueueSettings, put: Mapping[str, str], unset: Sequence[str]) -> None:
    """Raise InvalidConfig if a change would leave a setting for keys without the order that it needs."""
    order = put.get("order", DEFAULTS.order if "order" in unset else settings.order)
    on_dead = put.get("on_dead", DEFAULTS.on_dead if "on_dead" in unset else settings.on_dead)
    if settings.paused_keys and order != "key" and order in ORDERS:
        raise InvalidConfig(
            key="order",
            reason=f"cannot change while keys are paused ({len(settings.paused_keys)})."
            " `millpond queue keys --paused` lists them, and `millpond queue resume --key` resumes them",
        )
    has_depth = "depth_per_key" in put or (settings.depth_per_key and "depth_per_key" not in unset)
    if has_depth and order != "key":
        raise InvalidConfig(
            key="depth_per_key" if "depth_per_key" in put else "order",
            reason="a limit for each key needs order=key; change both settings together",
        )
    if on_dead == "pause" and order == "none":
        raise InvalidConfig(
            key="on_dead" if "on_dead" in put else "order",
            reason="on_dead=pause needs order=key or order=strict; change both settings together",
        )

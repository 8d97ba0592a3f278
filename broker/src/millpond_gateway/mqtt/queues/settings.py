"""The settings of queues that are made over MQTT, as clients write them and as the cluster keeps them.

`making` validates and applies changes with it, and `catalog` stores the result.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Annotated, Any, Final, Literal

import msgspec

from millpond.admin.queues import new_webhook_secret
from millpond.gateways import QUEUE_SETTINGS
from millpond_gateway.mqtt.queues.names import QUEUE, Verb, is_queue_address, parse_address
from millpond_gateway.mqtt.queues.webhooks import Webhook
from millpond_gateway.mqtt.routing.filters import is_filter
from millpond_gateway.shared.queue_settings import JSON_TYPES

RETRIES: Final = (5.0, 10.0, 20.0, 40.0, 80.0, 160.0, 300.0, 300.0, 300.0)
"""The default retry delays in seconds, for ten attempts: doubling each time, up to five minutes."""
TTL_SECONDS: Final = 168 * 3600.0
"""The default `ttl` of a queue with bindings, and the retention of finished jobs without a `ttl`."""
UNTIL_FIRST_GROUP_MS: Final = 36_500 * 86_400_000
"""The retention of a queue without a `ttl`, until a group protects its unfinished jobs. It is a century
rather than -1, so that an operator's own setting is never mistaken for it.
"""
SECONDS_MAX: Final = 366 * 86_400.0
TIME_LIMIT_SECONDS_MIN: Final = 0.001
HEADERS_BYTES: Final = 64 << 10
"""Room for keys and headers beside the largest payload."""
SET_BY: Final = MappingProxyType({"record_bytes_max": "message_bytes", "retention_ms": "ttl"})
"""For each topic setting, the queue setting from which it is derived."""
HIDDEN: Final = frozenset(Webhook.__struct_fields__)
"""The names of the secret settings. `webhooks` stores them apart from the others, and no
report shows them.
"""
_OWN_FIELDS: Final = frozenset(("more", "chosen", "digests"))
"""The fields of `Settings` that only the gateway writes. Clients can neither set nor see them by name."""
_IMPLIED: Final = {"total_timeout": "retries", "backoff": "retries", "webhook": "webhook_secret"}
"""For each of these settings, the setting of groups that also changes when it does."""

Seconds = Annotated[float, msgspec.Meta(ge=0, le=SECONDS_MAX)]
Count = Annotated[int, msgspec.Meta(ge=1)]


class Backoff(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How the delays between retries grow, if `retries` is a number."""

    initial_backoff: Seconds = 5.0
    max_backoff: Seconds = 300.0
    backoff_multiplier: Annotated[float, msgspec.Meta(ge=1, le=1000)] = 2.0

    def delays(self, count: int) -> Iterator[float]:
        """Yield the delays before the first `count` retries."""
        delay = self.initial_backoff
        for _ in range(count):
            delay = min(delay, self.max_backoff)
            yield delay
            delay *= self.backoff_multiplier


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a queue. Times are in seconds, and null means no limit. `binds` has filters of ordinary
    topics.
    """

    partitions: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = 10
    message_bytes: Annotated[int, msgspec.Meta(ge=1, le=31 << 20)] = 1 << 20
    order: Literal["none", "key", "strict"] = "key"
    retries: (
        Annotated[tuple[Seconds, ...], msgspec.Meta(max_length=200)]
        | Annotated[int, msgspec.Meta(ge=0, le=200)]
    ) = RETRIES
    """The delays before retries, or their number."""
    backoff: Backoff | None = None
    total_timeout: Annotated[float, msgspec.Meta(gt=0, le=SECONDS_MAX)] = 3 * 3600.0
    """The most seconds that the delays of all retries may add up to. Retries beyond that are left out. If a
    client gives this setting, it also sets `give_up_after`.
    """
    dead_letter: bool = True
    dead_letter_topic: str | None = None
    """Another MQTT topic for the dead letters, beside `$queue/dlq/NAME`."""
    webhook: Annotated[str, msgspec.Meta(pattern=r"^https?://[^\s/]\S*$", max_length=2000)] | None = None
    webhook_secret: Annotated[str, msgspec.Meta(pattern=r"^whsec_[A-Za-z0-9+/]{32,86}={0,2}$")] | None = None
    batch: Annotated[int, msgspec.Meta(ge=1, le=10_000)] | None = None
    """How many unsettled jobs a worker is given, unless its Receive Maximum is lower."""
    depth: Count | None = 100_000
    """With `binds`, the default is None: one stopped group would make all groups lose messages."""
    ttl: Annotated[float, msgspec.Meta(gt=0, le=SECONDS_MAX)] | None = None
    """With `binds`, the default is TTL_SECONDS, since no depth bounds the backlog."""
    lease: Annotated[float, msgspec.Meta(ge=1, le=SECONDS_MAX)] = 30.0
    rate: Annotated[float, msgspec.Meta(gt=0)] | None = None
    binds: Annotated[tuple[str, ...], msgspec.Meta(max_length=100)] = ()
    more: dict[str, Any] = {}
    """Further settings of groups, which have no field here because the gateway has no default for them."""
    chosen: frozenset[str] = frozenset()
    """The names of the settings of groups that a client has given explicitly. Older gateways do not store
    this field.
    """
    digests: dict[str, str] = {}
    """Hashes of the HIDDEN settings. With these, a client that may not read the webhook can still repeat the
    same settings without being refused.
    """

    @property
    def hidden(self) -> Webhook:
        """The HIDDEN settings of this object. They are None in settings that are `sealed`."""
        return Webhook(self.webhook, self.webhook_secret)

    @property
    def may_have_webhook(self) -> bool:
        """Whether `webhooks` may have a webhook for this queue. `digests` alone cannot tell, because older
        gateways drop that field when they store settings.
        """
        return bool(self.digests) or not HIDDEN.isdisjoint(self.chosen)

    @property
    def has_default_depth_with_binds(self) -> bool:
        """Whether the queue has bindings, and still the default depth of a queue without them."""
        return bool(self.binds) and "depth" not in self.chosen and self.depth == DEFAULTS.depth

    @property
    def has_ttl_for_copies(self) -> bool:
        """Whether the queue has the default `ttl` of a queue with bindings, which no client has chosen."""
        return "ttl" not in self.chosen and self.ttl == TTL_SECONDS

    @property
    def has_default_ttl_without_binds(self) -> bool:
        """Whether the queue has no bindings, and still the default `ttl` of a queue with them."""
        return not self.binds and self.has_ttl_for_copies

    def sealed(self, topic: str) -> Settings:
        """Return a copy that has digests in place of the HIDDEN settings."""
        values = msgspec.structs.asdict(self.hidden)
        digests = {name: _digest(topic, value) for name, value in values.items() if value is not None}
        return msgspec.structs.replace(self, **dict.fromkeys(HIDDEN), digests=self.digests | digests)

    def has_sealed(self, topic: str, name: str, value: object) -> bool:
        """Whether one of the HIDDEN settings has this value."""
        digest = None if value is None else _digest(topic, str(value))
        return self.sealed(topic).digests.get(name) == digest

    def group_settings(self) -> dict[str, Any]:
        """Return the settings for a group of workers, by their names in `admin.alter_queue`."""
        values = msgspec.structs.asdict(self) | self.more | {"retries": tuple(self.retry_delays())}
        return {name: value for name, value in values.items() if name in QUEUE_SETTINGS}

    def for_new_group(self, *only: str) -> dict[str, Any]:
        """Return the arguments of `admin.alter_queue` for a new group: all settings, or `only` those named.
        Settings that no client has chosen are only fallbacks, so those of `millpond queue defaults` win over
        them.
        """
        values = {name: value for name, value in self.group_settings().items() if name in only or not only}
        usual = DEFAULTS.group_settings()
        if self.binds and self.depth is None:
            usual["depth"] = None
        if self.ttl == TTL_SECONDS:
            usual["ttl"] = TTL_SECONDS
        chosen = {name: it for name, it in values.items() if name in self.chosen or it != usual.get(name)}
        return chosen | {"fallbacks": values}

    def shown(self) -> dict[str, Any]:
        """Return the settings as reports show them: without the gateway's own fields, and with the HIDDEN
        settings blanked.
        """
        fields = {name: it for name, it in msgspec.structs.asdict(self).items() if name not in _OWN_FIELDS}
        return fields | self.more | dict.fromkeys(HIDDEN)

    def retry_delays(self) -> list[float]:
        """Return the delays of the retries that fit into `total_timeout`."""
        found = []
        left = self.total_timeout
        waits = self.retries
        if isinstance(waits, int):
            waits = tuple((self.backoff or Backoff()).delays(waits))
        for delay in waits:
            left -= delay
            if left < 0:
                break
            found.append(delay)
        return found

    def topic_config(self, *, has_group: bool) -> dict[str, int]:
        """Return the settings of the queue's topic, which retains messages only as long as their TTL."""
        retention_ms = max(1, round(1000 * (self.ttl or TTL_SECONDS)))
        if self.ttl is None and not has_group:
            retention_ms = UNTIL_FIRST_GROUP_MS
        return {"record_bytes_max": self.message_bytes + HEADERS_BYTES, "retention_ms": retention_ms}


class StoredSettings(Settings, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """Settings as the catalog stores them. Unknown fields from a later version are allowed."""


DEFAULTS: Final = Settings()
_More: Final = msgspec.defstruct("More", [(name, kind | None, None) for name, kind in JSON_TYPES.items()])


def _digest(topic: str, value: str) -> str:
    """Hash a secret together with its queue's topic, so that the hashes do not reveal that two queues have
    the same secret.
    """
    return hashlib.sha256(f"{topic} {value}".encode()).hexdigest()


def parse_changes(payload: bytes) -> dict[str, Any]:
    """Decode the JSON object of settings in a payload. Raises ValueError."""
    try:
        found = msgspec.json.decode(payload)
    except RecursionError:
        raise ValueError("the payload is nested too deeply") from None
    if not isinstance(found, dict):
        raise ValueError("the payload has to be a JSON object")  # noqa: TRY004 - the sender's mistake, not ours
    return found


def with_time_limit(changes: Mapping[str, Any], before: Settings) -> dict[str, Any]:
    """Return the changes, together with the time limit `give_up_after` that their `total_timeout` implies. If
    a client has also set `give_up_after` itself, now or earlier, the shorter limit holds. Invalid values are
    left for `with_changes` to refuse.
    """
    total = changes.get("total_timeout")
    given = changes.get("give_up_after")
    if not isinstance(total, int | float) or not isinstance(given, int | float | None) or total <= 0:
        return dict(changes)
    stored = before.more.get("give_up_after")
    implied = max(before.total_timeout, TIME_LIMIT_SECONDS_MIN)
    is_explicit_and_shorter = stored is not None and stored != implied and stored <= total
    if is_explicit_and_shorter and "give_up_after" not in changes:
        return dict(changes)
    if total >= SECONDS_MAX:  # the nested form's "no limit"
        return {"give_up_after": None, **changes}
    limit = total if given is None else min(total, given)
    return {**changes, "give_up_after": max(limit, TIME_LIMIT_SECONDS_MIN) if limit > 0 else limit}


def touched_by(changes: Mapping[str, Any]) -> set[str]:
    """Return the settings of groups that these changes concern."""
    return {*changes, *(_IMPLIED.get(name, name) for name in changes)} & QUEUE_SETTINGS.keys()


def _more_in(changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the changes that belong in `Settings.more`. Raises ValueError."""
    for name in changes.keys() & _OWN_FIELDS:
        raise ValueError(f"{name}: there is no such setting")
    more = {
        name: changes[name] for name in (changes.keys() & JSON_TYPES.keys()) - {*Settings.__struct_fields__}
    }
    msgspec.convert(more, _More)
    for name, value in more.items():
        if isinstance(value, str) and not QUEUE_SETTINGS[name].is_valid(value):
            raise ValueError(f"{name}: has to be {QUEUE_SETTINGS[name].form}")
    return more


def _with_defaults_for_binds(settings: Settings, *, was_bound: bool) -> Settings:
    """Return the settings with the default `depth` and `ttl` that suit their bindings."""
    is_bound = bool(settings.binds)
    changes: dict[str, Any] = {}
    if settings.has_default_depth_with_binds:
        changes["depth"] = None
    elif was_bound and not is_bound and settings.depth is None and "depth" not in settings.chosen:
        changes["depth"] = DEFAULTS.depth
    if settings.has_default_ttl_without_binds:
        changes["ttl"] = None
    elif is_bound and not was_bound and settings.ttl is None and "ttl" not in settings.chosen:
        changes["ttl"] = TTL_SECONDS
    return msgspec.structs.replace(settings, **changes)


def with_changes(settings: Settings, changes: Mapping[str, Any]) -> Settings:
    """Return a validated copy of the settings with these changes. Raises ValueError, which names the
    setting.
    """
    more = _more_in(changes)
    fields = {name: value for name, value in changes.items() if name not in more}
    fields |= {"more": settings.more | more, "chosen": settings.chosen | touched_by(changes)}
    made = msgspec.convert(msgspec.to_builtins(settings) | fields, Settings)
    made = _with_defaults_for_binds(made, was_bound=bool(settings.binds))
    fair = made.more.get("fair")
    if fair and made.order != "none" and (fair, made.order) != ("key", "key"):
        raise ValueError('fair: needs the order "none", unless both fair and order are "key"')
    pauses_keys = made.more.get("on_dead") == "pause"
    if pauses_keys and made.order == "none":
        raise ValueError('on_dead: "pause" needs the order "key" or "strict"')
    limits_keys = made.more.get("depth_per_key") is not None
    if limits_keys and made.order != "key":
        raise ValueError('depth_per_key: needs the order "key"')
    if pauses_keys or limits_keys or (fair and made.order == "key"):
        # As a mere fallback, the order would yield to `fair` in a new group.
        made = msgspec.structs.replace(made, chosen=made.chosen | {"order"})
    count = made.retries
    if not isinstance(count, int) and changes.get("backoff") and "retries" not in changes:
        count = len(count)
    if isinstance(count, int):  # the stored form is the list of delays
        made = msgspec.structs.replace(made, retries=tuple((made.backoff or Backoff()).delays(count)))
    if made.webhook is not None and made.webhook_secret is None:
        made = msgspec.structs.replace(made, webhook_secret=new_webhook_secret())
    letters = made.dead_letter_topic
    if letters is not None and not (
        letters.startswith(QUEUE) and parse_address(letters).verb is Verb.MESSAGES
    ):
        raise ValueError(f"dead_letter_topic: dead letters are jobs, so it has to be {QUEUE}NAME")
    is_new = (made.order, made.partitions) != (settings.order, settings.partitions)
    if is_new and made.order == "strict" and made.partitions > 1:
        raise ValueError(
            f"order: strict is one order, and needs a queue with 1 partition, not {made.partitions}"
        )
    for bound in made.binds:
        if not is_filter(bound) or is_queue_address(bound) or bound.startswith("$"):
            raise ValueError(f"binds: {bound!r} is not a filter of ordinary topics")
    return made

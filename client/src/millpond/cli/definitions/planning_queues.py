"""Plans the steps for queues, and for the defaults of new ones."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from millpond._transport.admin import queues as calls
from millpond.cli.definitions import units
from millpond.cli.definitions.nodes import Place
from millpond.cli.definitions.plan import Change, Plan, details_of, difference
from millpond.cli.definitions.reading import DEFAULT, SECRET_SETTINGS, Settings
from millpond.cli.definitions.state import queue_settings, topic_named
from millpond.client import Client
from millpond.wire.errors import InvalidConfig, InvalidRequest
from millpond_broker.core.metadata import queues
from millpond_broker.core.metadata.commands import SetQueue, SetQueueDefaults
from millpond_broker.core.queues.settings import DEFAULTS, QueueSettings, changed, new_settings
from millpond_broker.queues.web_requests import target_of


def plan_defaults(plan: Plan, pattern: str, settings: Settings) -> None:
    """Create or change the defaults of a pattern. Raises the brokers' refusals."""
    there = plan.image.queue_defaults.get(pattern)
    _check_variables(settings, there)
    now = queue_settings(there or DEFAULTS)
    wanted = queue_settings(_checked(plan, plan.wanted(f"queue defaults {pattern}", now, settings.given, {})))
    if there is None or wanted != now:
        details = details_of(None if there is None else now, wanted, _show)
        change = Change("create" if there is None else "change", "queue defaults", pattern, details)
        # Defaults without any setting would remove the pattern, so one setting is always sent.
        set_defaults(plan, settings.place, change, wanted or {"order": "none"})


def set_defaults(plan: Plan, place: Place, change: Change, put: Mapping[str, str]) -> None:
    """Add the step that replaces the defaults of the pattern that the change names."""
    plan.add(
        place,
        [change],
        queues.set_queue_defaults(plan.image, 0, SetQueueDefaults(change.name, tuple(put.items()))),
        lambda it: calls.set_defaults(it.connection, change.name, put, it.connection.deadline(None)),
    )


def plan_queue(plan: Plan, name: str, group: str, settings: Settings, consumers: Collection[str]) -> None:
    """Create or change a queue. `consumers` names the consumer groups. Raises the brokers' refusals."""
    topic = topic_named(plan.image, name)
    assert topic is not None, "it exists, or is planned"
    there = topic.queues.get(group)
    usual = new_settings(plan.image.queue_defaults, name)
    if there is None and group in consumers:
        raise InvalidRequest(reason="a consumer group has this name")
    _check_variables(settings, there)
    title = f"{group} of {name}"
    now = queue_settings(there or usual)
    after = _checked(plan, plan.wanted(f"queue {title}", now, settings.given, queue_settings(usual)))
    wanted = queue_settings(after)
    if there is not None and wanted == now:
        return
    put, unset = difference(now, wanted)

    async def send(client: Client) -> None:
        deadline = client.connection.deadline(None)
        await calls.alter_queue(
            client.connection, name, group, deadline, config=put, unset=unset, may_create=True
        )

    if there is None:
        change = Change("create", "queue", title, details_of(None, wanted, _show))
    else:
        change = Change("change", "queue", title, details_of(now, wanted, _show), _lowered(there, after))
    command = SetQueue(topic.topic_id, group, tuple(put.items()), unset)
    plan.add(settings.place, [change], queues.set_queue(plan.image, 0, command), send)


def _check_variables(settings: Settings, there: QueueSettings | None) -> None:
    """Raise InvalidConfig if a setting's environment variable is not set, unless the cluster already has a
    value for that setting.
    """
    for key, each in settings.given.items():
        if each.missing and key not in queue_settings(there or DEFAULTS):
            raise InvalidConfig(key=key, reason=f"set the environment variable {each.missing}")


def _checked(plan: Plan, texts: Mapping[str, str]) -> QueueSettings:
    settings = changed(DEFAULTS, tuple(texts.items()), level=plan.image.feature_level)
    if settings.webhook:
        try:
            target_of(settings.webhook)
        except ValueError as error:
            raise InvalidConfig(key="webhook", reason=str(error)) from None
        if not settings.webhook_secret:
            raise InvalidConfig(key="webhook", reason="needs `webhook_secret: $NAME`, to sign its requests")
    return settings


def _lowered(before: QueueSettings, after: QueueSettings) -> tuple[str, ...]:
    """Return the settings whose change would drop messages that are kept now."""
    drops = {
        "ttl": (after.ttl_ms or math.inf) < (before.ttl_ms or math.inf),
        "dead_letter": before.dead_letter and not after.dead_letter,
    }
    return tuple(key for key, is_lower in drops.items() if is_lower)


def _show(key: str, text: str | None) -> str:
    if text is None:
        return DEFAULT
    if key in SECRET_SETTINGS:
        return "(not shown)"
    shown = units.show_queue_setting(key, text)
    if isinstance(shown, list):
        return f"[{', '.join(map(str, shown))}]"
    return text if isinstance(shown, bool) else str(shown)

"""`millpond queue alter` and `defaults`, and the display of a queue's settings."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from millpond._core.admin.queue_settings import QUEUE_SETTINGS, Kind, QueueSettings, Setting
from millpond.cli.app import Command
from millpond.cli.output import counted, print_table, say
from millpond.cli.queues.options import (
    OF_GROUP,
    Decorator,
    combine_options,
    with_queue,
)
from millpond.cli.session import CommonOptions, common, with_client
from millpond.cli.values import Seconds, retries_of
from millpond.errors import InvalidConfig, MillpondError

if TYPE_CHECKING:
    from millpond.admin.queues import QueueListing
    from millpond.client import Client

DELAYS_SHOWN_MAX: Final = 30
POLL_SECONDS: Final = 3.0

T = TypeVar("T")

_READ_AS: Final[Mapping[Kind, Mapping[str, Any]]] = {
    "waits": {"callback": retries_of},
    "seconds": {"type": Seconds(min=0)},
    "count": {"type": int},
    "number": {"type": float},
    "flag": {"default": None},
    "text": {},
}
_HINTS: Final = {
    "retries": " For example, 5,1m,1h; 3x means three retries with the default delays.",
    "webhook_secret": "  [default: generated and printed]",
}


def _option_of(name: str, setting: Setting) -> Decorator:
    flag = name.replace("_", "-")
    read_as = _READ_AS[setting.kind]
    if setting.choices:
        read_as = {"type": click.Choice(setting.choices)}
    return click.option(
        f"--{flag}/--no-{flag}" if setting.kind == "flag" else f"--{flag}",
        metavar=setting.form or None,
        help=setting.meaning + _HINTS.get(name, ""),
        **read_as,
    )


_SETTINGS: Final = combine_options(*(_option_of(*each) for each in QUEUE_SETTINGS.items()))


_COLUMNS: Final = [it.upper().replace("_", "-") for it in {"order": None} | QueueSettings().as_dict()]


@click.command("alter", cls=Command)
@click.argument("topic")
@OF_GROUP
@_SETTINGS
@click.option(
    "--unset", multiple=True, metavar="SETTING", help="A setting to reset to its default. Can be repeated."
)
@common
def alter(
    common: CommonOptions, topic: str, *, group: str | None, unset: tuple[str, ...], **settings: Any
) -> None:
    """Change a queue's settings without restarting its workers.

    With --group, you can configure a queue before its first worker connects.

    Examples:
      millpond queue alter emails --retries 5,60,3600 --rate 50
      millpond queue alter emails --group mailers --depth 100000 --unset rate
    """
    unset = tuple(key.replace("-", "_") for key in unset)
    if unknown := [key for key in unset if key not in settings]:
        raise click.BadParameter(f"{unknown[0]!r} is not one of {', '.join(settings)}", param_hint="--unset")
    changed = {key: value for key, value in settings.items() if value is not None}
    if twice := [key for key in unset if key in changed]:
        raise click.UsageError(f"{twice[0]} is both given and unset")
    if not changed and not unset:
        raise click.UsageError("give at least one setting, such as --rate 50")

    async def work(client: Client, group: str) -> tuple[QueueListing, str | None]:
        altered = await _change_with_webhook_secret(
            changed, lambda: client.admin.alter_queue(topic, group, **changed, **dict.fromkeys(unset))
        )
        if "retries" in changed:
            with suppress(MillpondError):  # the change has succeeded
                queue = await client.admin.describe_queue(topic, group, timeout=POLL_SECONDS)
                if own := sum(member.retries is not None for member in queue.members):
                    say(f"millpond: overridden by the retries set in {counted(own, 'connected worker')}")
        return altered

    found, secret = with_queue(common, topic, group, work)
    print_settings(common, {(found.topic, found.group): found.settings}, secret)


@click.command("defaults", cls=Command)
@click.argument("pattern", required=False)
@_SETTINGS
@click.option("--remove", is_flag=True, help="Remove the defaults for PATTERN.")
@common
def defaults(common: CommonOptions, pattern: str | None, *, remove: bool, **settings: Any) -> None:
    """Show the default settings for new queues, or set them for topics that match PATTERN.

    In PATTERN, * matches any string; the longest matching pattern wins. The settings replace all previous
    defaults for PATTERN. Existing queues do not change.

    Examples:
      millpond queue defaults
      millpond queue defaults 'mail-*' --retries 60,3600 --order key
      millpond queue defaults 'mail-*' --remove
    """
    changed = {key: value for key, value in settings.items() if value is not None}
    if bool(changed) + remove > 1 or (pattern is None) != (not changed and not remove):
        raise click.UsageError("give PATTERN with settings, or with --remove, or nothing to see what is set")

    async def work(client: Client) -> tuple[dict[str, QueueSettings], str | None]:
        secret = None
        if pattern is not None:
            _, secret = await _change_with_webhook_secret(
                changed, lambda: client.admin.set_queue_defaults(pattern, **changed)
            )
        return await client.admin.queue_defaults(), secret

    found, secret = with_client(common, work)
    if common.as_objects:
        for name, each in found.items():
            is_new = name == pattern and secret is not None
            common.print_object(
                {"pattern": name, **each.as_dict(), **({"webhook_secret": secret} if is_new else {})}
            )
        return
    print_table(("PATTERN", *_COLUMNS), [(name, *_settings_row(each)) for name, each in found.items()])
    _print_secret(secret)


def changed_settings(settings: QueueSettings) -> str:
    """Return the settings that differ from the defaults, as `name=value`."""
    values = zip(_COLUMNS, _settings_row(settings), _settings_row(QueueSettings()), strict=True)
    changed = [
        f"{name.lower()}={str(value).lower() if isinstance(value, bool) else value}"
        for name, value, default in values
        if value != default
    ]
    return " ".join(changed) or "defaults"


def format_delays(delays: Iterable[float]) -> str:
    """Return retry delays as `--retries` takes them. A long list is shortened."""
    texts = [f"{delay:g}" for delay in delays]
    if len(texts) == 1:
        return f"{texts[0]}s"  # as `--retries` needs it
    if len(texts) > DELAYS_SHOWN_MAX:
        return f"{','.join(texts[:3])},… ({len(texts)} in all)"
    return ",".join(texts) or "none"


def _settings_row(settings: QueueSettings) -> list[object]:
    values = settings.as_dict()
    retries = values["retries"]
    values["retries"] = None if retries is None else format_delays(retries)
    return [values[name.lower().replace("-", "_")] for name in _COLUMNS]


async def _change_with_webhook_secret(
    changed: dict[str, Any], change: Callable[[], Awaitable[T]]
) -> tuple[T, str | None]:
    """Change settings. If a webhook needs a secret, and none was given, make one and return it, too."""
    from millpond.admin.queues import new_webhook_secret  # noqa: PLC0415 - most commands do without the client

    try:
        return await change(), None
    except InvalidConfig as error:
        if error.key != "webhook_secret" or "webhook_secret" in changed:
            raise
    changed["webhook_secret"] = new_webhook_secret()
    return await change(), changed["webhook_secret"]


def print_settings(
    common: CommonOptions, queues: Mapping[tuple[str, str], QueueSettings], secret: str | None = None
) -> None:
    """Print the settings of queues. `secret`: a new webhook secret, which is never shown again."""
    if common.as_objects:
        for (topic, group), settings in queues.items():
            more = {} if secret is None else {"webhook_secret": secret}
            common.print_object({"topic": topic, "group": group, **settings.as_dict(), **more})
        return
    print_table(
        ("TOPIC", "GROUP", *_COLUMNS), [(*name, *_settings_row(each)) for name, each in queues.items()]
    )
    _print_secret(secret)


def _print_secret(secret: str | None) -> None:
    if secret is not None:
        print(f"\nThe webhook needs this secret to verify requests. It is not shown again:\n{secret}")

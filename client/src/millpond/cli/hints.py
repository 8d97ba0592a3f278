"""Says what to do about an error or a problem, with commands that can be copied.

A suggested command reaches the same cluster as the failed command: it repeats `-b` and the TLS options if
they were given. `{b}` marks their place in a text.

`session` stores those options, and `app` prints errors with `described`.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import click

from millpond._core.mistaken_times import time_resembling
from millpond.wire import errors

_KEY: Final = "millpond.given"
"""The key in the meta of click's contexts, which a command shares with its parents."""


class HintContext(NamedTuple):
    """The arguments of the current command that suggested commands repeat."""

    bootstrap: str | None = None
    """The value of `-b`. None if the environment or the default names the cluster, which needs no repetition.
    """
    is_default: bool = False
    """Whether neither the command line nor the environment names a cluster."""
    topic: str = "NAME"
    encryption: str = ""
    """The options that encrypt connections, as they were given."""
    meant: str | None = None
    """If the command has failed on an unknown name: a similar name that exists."""


def remember(bootstrap: str, options: Mapping[str, Any], encryption: Mapping[str, Any] | None = None) -> None:
    """Store the arguments that suggested commands repeat. `options`: the command's own options by name.
    `encryption`: its TLS and token file options.
    """
    context = click.get_current_context()
    source = context.get_parameter_source("bootstrap")
    is_named = source is click.core.ParameterSource.COMMANDLINE
    is_default = source is click.core.ParameterSource.DEFAULT
    topic = options.get("topic") or options.get("name")
    topic = topic if isinstance(topic, str) else HintContext().topic
    words = [_option_text(name, value) for name, value in (encryption or {}).items() if value is not None]
    context.meta[_KEY] = HintContext(bootstrap if is_named else None, is_default, topic, "".join(words))


def remember_meant(name: str) -> None:
    """Store an existing name that resembles the unknown name in the command's error."""
    click.get_current_context().meta[_KEY] = _current_hint_context()._replace(meant=name)


def _option_text(name: str, value: str | bool) -> str:
    if isinstance(value, bool):
        return f" --{name}" if value else f" --no-{name}"
    return f" --{name.replace('_', '-')} {shlex.quote(value)}"


def _current_hint_context() -> HintContext:
    context = click.get_current_context(silent=True)
    found: HintContext | None = None if context is None else context.meta.get(_KEY)
    return found or HintContext()


def is_default_cluster() -> bool:
    """Whether neither the command line nor the environment names a cluster."""
    return _current_hint_context().is_default


def here(text: str) -> str:
    """Replace `{b}` in the text with the connection options that the current command was given."""
    return text.replace("{b}", _connect_flags(_current_hint_context()))


def _connect_flags(given: HintContext) -> str:
    return ("" if given.bootstrap is None else f" -b {shlex.quote(given.bootstrap)}") + given.encryption


HINTS: Final[Mapping[type[errors.MillpondError], str]] = {
    errors.UnknownTopic: "create it with: millpond topic create {topic}{b}",
    errors.TopicExists: "describe it with: millpond topic describe {topic}{b}",
    errors.UnknownGroup: "list them with: millpond group list{b}",
    errors.NotEnoughBrokers: "ask for fewer with --replicas",
    errors.OffsetOutOfRange: "see its offsets with: millpond topic describe {topic}{b}",
    errors.RecordTooLarge: "allow more with: millpond topic alter {topic} --config record_bytes_max=N{b}"
    " (and limits.batch_bytes_max of the brokers, if that is lower)",
    errors.OperationTimeout: "try again, or wait longer with --timeout",
    errors.DeliveryTimeout: "check the cluster with: millpond cluster status{b}",
    errors.Unauthenticated: "set MILLPOND_TOKEN to a valid token, or name its file with --token-file",
    errors.BrokerNotReady: "try again in a moment",
    errors.Forbidden: "an administrator can give the right to it with: millpond acl add",
}
"""What to do about an error, if its own message does not say it."""


def described(error: errors.MillpondError, command: str | None = None) -> str:
    """Return the error as one line, followed by advice. `command` is the subcommand that failed."""
    is_unknown = isinstance(error, errors.UnknownTopic | errors.UnknownGroup | errors.UnknownSchema)
    if is_unknown and (meant := _current_hint_context().meant) is not None:
        return f"{error} (did you mean {meant!r}?)"
    if isinstance(error, errors.UnknownTopic) and command == "topic":
        # A command that deletes or alters a topic is not fixed by creating one: the name is probably wrong.
        return here(f"{error}; list them with: millpond topic list{{b}}")
    if isinstance(error, errors.UnknownGroup) and command == "queue":
        return here(f"{error}; list them with: millpond queue list{{b}}")
    if isinstance(error, errors.ClusterUnavailable):
        alike: dict[str, list[str]] = {}
        for address, reason in error.tried.items():
            alike.setdefault(reason, []).append(address)
        tried = ", ".join(f"{', '.join(addresses)} ({reason})" for reason, addresses in alike.items())
        if error.leader_of:
            return here(f"{error}; check the cluster with: millpond cluster status{{b}}")
        return f"{_unreachable_text(error.tried)}: {tried}; {_advice_for_unreachable(error.tried)}"
    if isinstance(error, errors.DeliveryFailed | errors.PartialDelivery):
        first = error.first if isinstance(error, errors.DeliveryFailed) else next(iter(error.failed.values()))
        return described(first) if isinstance(first, errors.MillpondError) else str(first)
    hint = next((text for kind, text in HINTS.items() if isinstance(error, kind)), None)
    if hint is None:
        return str(error)
    if isinstance(error, errors.OffsetOutOfRange) and (time := time_resembling(error.offset)):
        hint = f"if you mean a time, write {time}"
    elif isinstance(error, errors.OffsetOutOfRange) and error.remedy:
        ends_in_command = "run: millpond " in error.remedy
        return f"{error}{_connect_flags(_current_hint_context()) if ends_in_command else ''}"
    if isinstance(error, errors.Forbidden) and error.operation == "describe":
        hint += " {principal} view {resource}"  # no rule names `describe`
    given = _current_hint_context()
    return f"{error}; {hint.format_map({'topic': given.topic, **error.facts(), 'b': _connect_flags(given)})}"


def _any_broker_answered(tried: Mapping[str, str]) -> bool:
    """Whether a broker at one of the tried addresses answered that it is not ready."""
    from millpond._core.cluster_view import NotReady  # noqa: PLC0415 - help needs none of it

    return any(isinstance(reason, NotReady) for reason in tried.values())


def _unreachable_text(tried: Mapping[str, str]) -> str:
    return "no broker is ready" if _any_broker_answered(tried) else "no broker could be reached"


def _advice_for_unreachable(tried: Mapping[str, str]) -> str:
    """Say what to do if no broker could be reached."""
    from millpond._core.cluster_view import NotTrusted, Unreached  # noqa: PLC0415 - not for help

    if _any_broker_answered(tried):
        return (
            "try again in some seconds. A broker that starts waits for more than half of the voters: start"
            " those that are down, and see what their logs say"
        )
    if any(isinstance(reason, NotTrusted) for reason in tried.values()):
        return "see the manual on security"
    other_ports = (Unreached.PEER_PORT, Unreached.HTTP_PORT)
    if any(isinstance(reason, Unreached) and reason in other_ports for reason in tried.values()):
        return "give -b a broker's address for clients: its setting `listen`, or what `millpond up` prints"
    if any(reason != Unreached.REFUSED for reason in tried.values()):  # only a refusal shows that none runs
        return "check the address in -b, and the broker there: it may be overloaded, paused or cut off"
    if _current_hint_context().is_default:
        return "start a cluster on this machine with: millpond up; or name another one with -b HOST:PORT"
    return (
        "start one with: millpond broker --config FILE (or several on this machine: millpond up), or name"
        " another one with -b HOST:PORT"
    )

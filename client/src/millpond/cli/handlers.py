"""What `millpond work` and `millpond group run` share: importing a handler and its types, and the probes."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Final

import click

from millpond.cli.importing import import_named
from millpond.cli.liveness import HealthProblems, answering
from millpond.cli.terminal import lift_guard

if TYPE_CHECKING:
    from millpond import Client

_BUILT_IN_TYPES: Final = {kind.__name__: kind for kind in (str, bytes, int, float, bool, dict, list)}


def decoding_options(mismatch: str) -> Callable[[Any], Any]:
    """Add the options for `deserializers`. `mismatch` says what happens to values of another type."""
    as_json = click.option("--json", "is_json", is_flag=True, help="Decode values as JSON.")
    value_type = click.option(
        "--type",
        "value_type",
        metavar="TYPE",
        help="Decode values as this type: a built-in such as str or dict, or MODULE:NAME for a class or an"
        f" alias such as `Event = Paid | Shipped`. Values that do not match {mismatch}.",
    )
    key_type = click.option("--key-type", metavar="TYPE", help="Decode keys as this type; see --type.")
    return lambda command: as_json(value_type(key_type(command)))


def deserializers(value_type: str | None, key_type: str | None, *, is_json: bool) -> dict[str, Any]:
    """Return the options of a worker or a consumer that decode its records."""
    if is_json and value_type is not None:
        raise click.UsageError("use either --json or --type")
    options: dict[str, Any] = {"value_deserializer": json.loads} if is_json else {}
    if value_type is not None:
        options["value_deserializer"] = _import_type(value_type, "--type")
    if key_type is not None:
        options["key_deserializer"] = _import_type(key_type, "--key-type")
    return options


def probes(
    http: tuple[str, int] | None, client: Client, problems: HealthProblems
) -> AbstractContextManager[None]:
    """Serve the health check and the client's metrics during a block, if --http was given."""
    return answering(*http, problems, lambda: client.stats().prometheus()) if http else nullcontext()


def check_handler_usage(handler: Any) -> None:
    """Raise UsageError for a function that cannot be a handler, such as a generator."""
    from millpond._runner.job import check_handler  # noqa: PLC0415 - --help does not need it

    try:
        check_handler(handler)
    except TypeError as error:
        raise click.UsageError(str(error)) from None


def _import_type(text: str, flag: str) -> Any:
    from millpond._serde.serdes import decode_with  # noqa: PLC0415 - --help does not need it

    if text in _BUILT_IN_TYPES:
        return _BUILT_IN_TYPES[text]
    module, _, name = text.partition(":")
    if not (module and name):
        raise click.UsageError(f"{flag} takes {', '.join(_BUILT_IN_TYPES)} or MODULE:NAME, not {text!r}")
    found = import_named(module, name)
    try:
        decode_with(found, flag)
    except (TypeError, NameError) as error:
        raise click.UsageError(f"{text} cannot be used as a type: {error}") from None
    return found


def import_function(function: str) -> Callable[..., Any]:
    """Import MODULE:FUNCTION. Raises UsageError."""
    module, _, name = function.partition(":")
    if not (module and name):
        raise click.UsageError(f"{function!r} is not of the form MODULE:FUNCTION")
    lift_guard()
    found = import_named(module, name)
    if not callable(found):
        raise click.UsageError(f"{function} is not a function")
    called: Callable[..., Any] = found
    return called

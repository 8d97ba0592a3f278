"""The options that name the source of a standby, and the client that they describe.

A source has its own credentials and TLS settings: `--from-…`, or else `MILLPOND_FROM_…`. It never gets those
of the standby, which `-b` names, since the two clusters need not trust each other.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import click

from millpond.cli.session import CLIENT_ID, ENCRYPTION, checked_bootstrap, variables_of
from millpond.wire.errors import ClusterUnavailable, MillpondError, Unauthenticated

if TYPE_CHECKING:
    from millpond.client import Client

PREFIX: Final = "MILLPOND_FROM_"


@dataclass(frozen=True, kw_only=True)
class Source:
    """What the command line and the environment say about the source."""

    address: str | None
    variables: Mapping[str, str] = field(repr=False)
    """Its credentials and TLS settings, under the names that the SDK reads, such as MILLPOND_TOKEN."""
    flags: tuple[str, ...]
    """The options that the command line has."""

    async def connect(self, address: str, timeout_s: float) -> Client:
        """Return an open client. Raises the errors of `millpond.connect`."""
        from millpond._transport.connection.authorization import authorization_of  # noqa: PLC0415 - help needs no grpc
        from millpond._transport.connection.tls import switch, tls_files  # noqa: PLC0415 - as above
        from millpond.client import DIRECT_VARIABLE, Client  # noqa: PLC0415 - as above

        # Not `millpond.connect`, which would take what is missing from the standby's variables.
        return await Client(
            address,
            CLIENT_ID,
            timeout_s,
            tls_files(self.variables),
            authorization_of(self.variables),
            is_direct=switch(os.environ, DIRECT_VARIABLE) is not False,
        )


def about_source(error: MillpondError) -> str:
    """Describe why the source could not be connected to, with advice that names its own settings."""
    text = str(error).replace("MILLPOND_", PREFIX)
    if isinstance(error, Unauthenticated):
        text += f"; set {PREFIX}TOKEN to a token of that cluster, or name its file with --from-token-file"
    what = "cannot be reached" if isinstance(error, ClusterUnavailable) else "cannot be used"
    return f"the source {what}: {text}"


def source_options(address_help: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add the options of a source to a command, as its argument `source`."""
    address_option = click.option(
        "--from",
        "from_address",
        metavar="HOST:PORT[,…]",
        envvar="MILLPOND_FROM",
        callback=lambda context, option, text: (
            text if text is None else checked_bootstrap(context, option, text)
        ),
        help=address_help,
    )

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def command(*arguments: Any, from_address: str | None, **options: Any) -> Any:
            encryption = {name: options.pop(f"from_{name}") for name in ENCRYPTION}
            variables = {
                "MILLPOND_" + name.removeprefix(PREFIX): value
                for name, value in os.environ.items()
                if name.startswith(PREFIX)
            }
            variables |= variables_of(encryption)
            source = Source(address=from_address, variables=variables, flags=_given_flags())
            return function(*arguments, source=source, **options)

        for option in reversed((address_option, *_OPTIONS)):
            command = option(command)
        return command

    return decorate


def _given_flags() -> tuple[str, ...]:
    context = click.get_current_context()
    return tuple(
        option.opts[0]
        for option in context.command.params
        if str(option.name).startswith("from_")
        and context.get_parameter_source(str(option.name)) is click.core.ParameterSource.COMMANDLINE
    )


_OPTIONS: Final = (
    click.option("--from-ca", metavar="FILE", help="Like --ca, for the source.  [env: MILLPOND_FROM_CA]"),
    click.option(
        "--from-tls/--no-from-tls", default=None, help="Like --tls, for the source.  [env: MILLPOND_FROM_TLS]"
    ),
    click.option(
        "--from-certificate",
        metavar="FILE",
        help="Like --certificate, for the source.  [env: MILLPOND_FROM_CERTIFICATE]",
    ),
    click.option(
        "--from-certificate-key",
        metavar="FILE",
        help="Like --certificate-key, for the source.  [env: MILLPOND_FROM_KEY]",
    ),
    click.option(
        "--from-token-file",
        metavar="FILE",
        help="Like --token-file, for the source.  [default: the token in MILLPOND_FROM_TOKEN, or the file in"
        " MILLPOND_FROM_TOKEN_FILE]",
    ),
)

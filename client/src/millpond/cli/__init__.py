"""The `millpond` command.

This module imports only the standard library, so the command works in an installation without extras: it
prints its help, its version, or what has to be installed. `millpond.cli.app` runs the commands, and is
imported only when there is one to run.
"""

from __future__ import annotations

import codecs
import io
import os
import sys
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from types import MappingProxyType
from typing import Final, NamedTuple

from millpond import __version__
from millpond._platform import system

FAILED: Final = 1
USAGE_ERROR: Final = 2
"""The exit status of invalid usage, and of a command whose packages are not installed."""
INCOMPLETE: Final = 3
"""The exit status of a backup, restore or promotion that finished with some data missing."""
STALE: Final = 3
"""The exit status of `mirror status --max-age` if the cluster has no moment that is so recent."""
DRIFT: Final = 3
"""The exit status of `apply --dry-run` if the cluster differs from the file."""
REFUSED: Final = 4
"""The exit status of a `mirror run` that was fenced or refused, so that starting it again cannot help."""
INTERRUPTED: Final = 130
"""The exit status after Ctrl-C, as a shell reports it."""
TERMINATED: Final = 143
"""The exit status after SIGTERM, as a shell reports it."""


class Terminated(KeyboardInterrupt):
    """SIGTERM ended the command. It is handled like Ctrl-C, with another exit status."""


COMPLETION_VARIABLE: Final = "_MILLPOND_COMPLETE"
"""The shell's completion script sets this variable to ask what may follow."""


class Command(NamedTuple):
    """A subcommand's summary in the help, and the package extra that it needs."""

    summary: str
    extra: str = "cli"


SECTIONS: Final[Mapping[str, Mapping[str, Command]]] = {
    "getting started": {
        "topic": Command("create, list, describe, alter, trim and delete topics"),
        "produce": Command("send records from standard input or a file"),
        "consume": Command("print records from a topic"),
        "up": Command("run a local cluster in the foreground", "broker"),
        "tasks": Command("run an app's tasks, show its status, enqueue and inspect jobs"),
    },
    "queues, groups and messages": {
        "work": Command("call a Python function for each message in a topic"),
        "queue": Command("list, describe, change, redrive and purge work queues"),
        "group": Command("list, describe, reset and delete consumer groups"),
        "scheduled": Command("list and cancel delayed and recurring messages"),
        "schema": Command("register, check, list, show and delete message schemas"),
        "transaction": Command("find and abort transactions that block consumers"),
        "trace": Command("show where a message is and what it is waiting for"),
        "traces": Command("list, show and count recorded message traces"),
    },
    "running a cluster": {
        "cluster": Command("show cluster status, manage leaders and voters"),
        "broker": Command("run one broker in the foreground", "broker"),
        "gateway": Command("run a gateway for HTTP, MQTT and Kafka clients", "http"),
        "init": Command("generate files for a secure cluster on your machines", "broker"),
        "export": Command("print topics, queues, rules and quotas as one file"),
        "apply": Command("update a cluster to match an exported file"),
        "backup": Command("back up a cluster to a directory or an object store"),
        "restore": Command("restore a cluster or a topic from a backup"),
        "mirror": Command("replicate to a standby cluster, and fail over to it"),
    },
    "security": {
        "cert": Command("create TLS certificates", "broker"),
        "token": Command("create, list and revoke tokens for programs"),
        "user": Command("create, list and delete users with passwords"),
        "issuer": Command("accept tokens from an identity provider"),
        "whoami": Command("show your identity and permissions"),
        "acl": Command("grant and revoke permissions for users and programs"),
        "quota": Command("set limits for users, programs and tenants"),
    },
    "tools": {
        "bench": Command("measure cluster throughput and latency"),
        "check": Command("check a log of sends and reads for lost or duplicate records"),
        "completion": Command("print the completion script for bash, zsh or fish"),
    },
}
"""The subcommands under their headings in the help."""
COMMANDS: Final[Mapping[str, Command]] = MappingProxyType(
    {name: command for section in SECTIONS.values() for name, command in section.items()}
)
"""The subcommands. Each is the attribute `command` of the module of its name in `cli/commands/`."""
SERVERS: Final = ("broker", "up", "gateway")
"""The commands that do not run on Windows."""


class Extra(NamedTuple):
    """An optional package extra: the imports that show it is installed, and the name to give to pip."""

    packages: tuple[str, ...]
    install: str


_CLI: Final = ("click", "rich")
EXTRAS: Final[Mapping[str, Extra]] = MappingProxyType(
    {
        "cli": Extra(_CLI, "millpond[cli]"),
        "broker": Extra(("pysyncobj", *_CLI), "millpond[broker,cli]"),
        "http": Extra(("httptools", "msgspec", "starlette", "uvicorn", *_CLI), "millpond[http,cli]"),
        "mqtt": Extra(("msgspec", "wsproto", *_CLI), "millpond[http,mqtt,cli]"),
        "kafka": Extra(("aiokafka", "kio", *_CLI), "millpond[http,kafka,cli]"),
    }
)

_LINES = "\n\n".join(
    "\n".join([f"{heading}:", *(f"  {name:<13}{command.summary}" for name, command in section.items())])
    for heading, section in SECTIONS.items()
)
HELP: Final = f"""\
usage: millpond COMMAND [OPTIONS] [ARGUMENTS]

A replicated message log with work queues and durable tasks, served by Python
brokers over gRPC.

{_LINES}

`millpond COMMAND --help` shows a command's options and examples.

options for every command that connects to a cluster:
  -b, --bootstrap HOST:PORT[,…]  bootstrap broker addresses
                                 (default: $MILLPOND_BOOTSTRAP, localhost:7070)
  --ca FILE                      use TLS, and trust this CA certificate
                                 (default: $MILLPOND_CA)
  --token-file FILE              file containing your token
                                 (default: $MILLPOND_TOKEN)
  -o, --output table|json|yaml   output format (default: table)
  --timeout SECONDS              how long to wait for the cluster

options:
  -h, --help    show this help
  --version     show the installed version

exit status: 0 success, 1 the operation failed, 2 invalid usage,
             130 stopped by Ctrl-C, 143 by SIGTERM
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit status: see HELP.

    The reader of the output may stop early (`millpond consume orders | head -1`), which is not a failure.
    """
    arguments = list(sys.argv[1:] if argv is None else argv)
    if sys.stderr is None:  # closed by `2>&-`; `print` would then write to standard output
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: PTH123, SIM115 - a device, open to the end
    _tolerate_non_utf8_output()
    try:
        status = _run(arguments)
        if sys.stdout is not None:  # None if the process was started without one
            sys.stdout.flush()
    except BrokenPipeError:
        _silence_broken_streams()
        return 0
    except KeyboardInterrupt as interrupt:
        return TERMINATED if isinstance(interrupt, Terminated) else INTERRUPTED
    except OSError as error:  # an error of the flush; others were reported where they happened
        _silence_broken_streams()
        if system.is_broken_pipe(error):
            return 0
        print(f"millpond: cannot write the output: {error.strerror}", file=sys.stderr)
        return FAILED
    return status


def _tolerate_non_utf8_output() -> None:
    """If a terminal or locale is not UTF-8, replace characters that it lacks instead of failing."""
    codecs.register_error(_SIMPLER, _replace_unencodable)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and codecs.lookup(stream.encoding).name != "utf-8":
            stream.reconfigure(errors=_SIMPLER)


_SIMPLER: Final = "millpond.simpler"


def _replace_unencodable(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError), "it is for writing only"
    missing = error.object[error.start : error.end]
    return "".join("..." if character == "…" else "?" for character in missing), error.end


def _silence_broken_streams() -> None:
    """Redirect streams that cannot be flushed, or the interpreter's last flush would print an error."""
    for stream in (sys.stdout, sys.stderr):
        if stream is None:
            continue
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def _run(arguments: list[str]) -> int:
    if COMPLETION_VARIABLE in os.environ and not is_missing("cli"):
        from millpond.cli.app import complete  # noqa: PLC0415 - needs the extra

        return complete()
    match arguments:
        case [] | ["-h" | "--help", *_]:
            print(HELP, end="")
            return 0
        case ["--version", *_]:
            print(f"millpond {__version__}")
            return 0
        case [name, *_] if name in COMMANDS:
            if name in SERVERS and not system.IS_POSIX:
                return _print_usage_error(system.NEEDS_POSIX.format(f"millpond {name}"))
            extra = COMMANDS[name].extra
            if is_missing(extra):
                return _print_usage_error(
                    f"millpond {name} needs the {extra} extra: pip install '{EXTRAS[extra].install}'"
                )
            if name not in ("broker", "up"):
                # A client's errors say what gRPC would log. Importing a command may already import grpc.
                os.environ.setdefault("GRPC_VERBOSITY", "NONE")
            from millpond.cli.app import run  # noqa: PLC0415 - needs the extra

            return run(arguments)
        case [name, *_]:
            from millpond.cli.celery_habits import advice_for  # noqa: PLC0415 - --help does not need it

            if advice := advice_for(arguments):
                return _print_usage_error(f"millpond: {name!r} is not a command; {advice}")
            return _print_usage_error(
                f"millpond: {name!r} is not a command{_did_you_mean(name)}; see: millpond --help"
            )
    raise AssertionError("every list of arguments is one of these")


def is_missing(extra: str) -> bool:
    """Whether the packages of an extra are not installed."""
    # Check the extra's dependencies. Our own packages prove nothing, since every installation has them.
    return any(find_spec(package) is None for package in EXTRAS[extra].packages)


def _print_usage_error(line: str) -> int:
    print(line, file=sys.stderr)
    return USAGE_ERROR


def _did_you_mean(name: str) -> str:
    from difflib import get_close_matches  # noqa: PLC0415 - only for a mistake

    close = get_close_matches(name, COMMANDS, n=1)
    return f" (did you mean {close[0]!r}?)" if close else ""

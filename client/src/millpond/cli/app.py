"""Runs a command line, and turns every failure into one line and an exit status.

Only this module prints errors; commands raise them.
"""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from importlib import import_module
from typing import Any, Final

import click

from millpond._platform.loading import loading
from millpond.cli import COMMANDS, COMPLETION_VARIABLE, FAILED, INTERRUPTED, USAGE_ERROR
from millpond.cli.celery_habits import advice_for
from millpond.cli.hints import described
from millpond.cli.output import say
from millpond.cli.terminal import guarding
from millpond.wire import errors
from millpond.wire.credentials import without_secrets

TRACEBACK_VARIABLE: Final = "MILLPOND_TRACEBACK"
"""If this variable is set, unexpected errors are raised with their traceback."""


class Root(click.Group):
    """The `millpond` command. It imports a subcommand's module when the subcommand is used."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        # Scripts run `produce` once for each record, and it runs no code of users.
        with loading() if cmd_name == "produce" else nullcontext():
            command: click.Command = import_module(f"millpond.cli.commands.{cmd_name}").command
        return command


class Command(click.Command):
    """A command whose help does not rewrap blocks such as examples."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.help = _protect_indented_blocks(self.help)
        for param in self.params:
            if isinstance(param, click.Option) and isinstance(param.type, click.IntRange):
                param.metavar = param.metavar or "N"  # click would print INTEGER RANGE

    def get_short_help_str(self, limit: int = 45) -> str:
        """Return the whole first sentence, which a group's help wraps. Click would cut it off at `limit`."""
        return super().get_short_help_str(max(limit, len(self.help or "")))


class CommandGroup(click.Group):
    """A group of subcommands. `aliases` maps alternative names to the names of subcommands."""

    command_class = Command
    aliases: Mapping[str, str] = {}

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        kwargs.setdefault("no_args_is_help", False)  # an error names what is missing, in one line
        super().__init__(*args, **kwargs)
        self.help = _protect_indented_blocks(self.help)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return super().get_command(ctx, self.aliases.get(cmd_name, cmd_name))


def _protect_indented_blocks(text: str | None) -> str | None:
    """Return the help text with each indented block under a heading protected from rewrapping."""
    if text is None:
        return None
    return re.sub(r"\n\n(?=[^\n]+:\n {2})", "\n\n\b\n", inspect.cleandoc(text))


root: Final = Root(
    "millpond",
    # Subcommands inherit both.
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    no_args_is_help=False,
)


def run(arguments: Sequence[str]) -> int:
    """Run the command that the arguments name, and return its exit status. Prints errors in one line each.

    Raises BrokenPipeError and KeyboardInterrupt, which end a command but are not errors of it.
    """
    try:
        with guarding(), root.make_context("millpond", list(arguments)) as context:
            try:
                result = root.invoke(context)
            except errors.MillpondError as error:
                return _print_error(described(error, context.invoked_subcommand), FAILED)
    except click.exceptions.Exit as done:
        return done.exit_code
    except click.Abort:
        return INTERRUPTED
    except click.UsageError as error:
        return _print_error(_usage_text(error), USAGE_ERROR)
    except click.ClickException as error:
        return _print_error(error.format_message(), FAILED)
    except BrokenPipeError:
        raise
    except ModuleNotFoundError as error:
        return _print_error(
            f"{error}; install it again with: pip install 'millpond[broker,cli]'", USAGE_ERROR
        )
    except OSError as error:
        # An OSError without a file name belongs to standard input or output: all other files have names, and
        # grpc owns the sockets.
        where = "input or output failed" if error.filename is None else error.filename
        return _print_error(f"{where}: {error.strerror or error}", FAILED)
    except UnicodeEncodeError as error:
        # An argument is not UTF-8. Keys and headers may contain any bytes, but names and settings may not.
        return _print_error(f"{error.object!r} is not UTF-8, which names and settings must be", USAGE_ERROR)
    except Exception as error:  # a bug is also reported in one line, which says how to see more
        if TRACEBACK_VARIABLE in os.environ:
            raise
        kind = type(error).__name__
        return _print_error(
            f"unexpected {kind}: {error}; set {TRACEBACK_VARIABLE}=1 to see where it happened", FAILED
        )
    return result if isinstance(result, int) else 0


def _usage_text(error: click.UsageError) -> str:
    text = error.format_message().rstrip(".")
    if error.ctx is None:
        return text
    path = error.ctx.command_path
    is_of_tasks = path.startswith("millpond tasks")
    if is_of_tasks and isinstance(error, click.NoSuchOption) and (advice := advice_for([error.option_name])):
        text = f"there is no option {error.option_name}; {advice}"
    return f"{text}; see: {path} --help"


def complete() -> int:
    """Answer the shell's completion script in click's format."""
    try:
        root.main(prog_name="millpond", complete_var=COMPLETION_VARIABLE)
    except SystemExit as done:
        return done.code if isinstance(done.code, int) else 0
    return 0


def _print_error(message: str, status: int) -> int:
    say("millpond: " + without_secrets(" ".join(message.split())))
    return status

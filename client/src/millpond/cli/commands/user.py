"""`millpond user`: create, list and delete users with passwords."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, BinaryIO, Final

import click

from millpond.cli.app import CommandGroup
from millpond.cli.hints import here
from millpond.cli.output import counted, print_table, say
from millpond.cli.session import CommonOptions, common, with_client
from millpond.wire.text_files import NotText, text_of

if TYPE_CHECKING:
    from millpond.client import Client


class UserGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


LINE_BYTES_MAX: Final = 1 << 16
"""The most bytes that are read for a password. Brokers refuse far shorter ones, so no password is cut without
an error.
"""


@click.group("user", cls=UserGroup)
def command() -> None:
    """Create, list and delete users who sign in with a password.

    For programs, prefer tokens; see `millpond token`.

    Examples:
      millpond user create anna
      millpond user password anna
      millpond user ls
    """


@command.command("create")
@click.argument("name")
@common
def create(common: CommonOptions, name: str) -> None:
    """Create the user NAME. Prompts for the password or reads it from standard input.

    Examples:
      millpond user create anna
      millpond user create anna < password.txt
    """
    password = _read_new_password(name)

    async def work(client: Client) -> None:
        await client.admin.create_user(name, password)

    with_client(common, work)
    _print_user_change(common, name, "created")


@command.command("password")
@click.argument("name")
@common
def password(common: CommonOptions, name: str) -> None:
    """Change the password for the user NAME. Connections that use the old one are closed.

    Examples:
      millpond user password anna
    """
    new = _read_new_password(name)

    async def work(client: Client) -> None:
        await client.admin.set_password(name, new)

    with_client(common, work)
    _print_user_change(common, name, "changed")


@command.command("list")
@common
def list_users(common: CommonOptions) -> None:
    """List users by name. Alias: `ls`.

    Examples:
      millpond user list
    """

    async def work(client: Client) -> list[str]:
        return await client.admin.list_users()

    names = with_client(common, work)
    if not common.as_objects:
        print_table(("NAME",), [(name,) for name in names])
        return
    for name in names:
        common.print_object({"name": name})


@command.command("delete")
@click.argument("name")
@click.option("--with-tokens", is_flag=True, help="Also revoke tokens issued for NAME.")
@common
def delete(common: CommonOptions, name: str, *, with_tokens: bool) -> None:
    """Delete the user NAME. Connections that use the password are closed.

    Tokens and rules for NAME are kept and listed in the output.

    Examples:
      millpond user delete anna
      millpond user delete anna --with-tokens
    """

    async def work(client: Client) -> tuple[list[str], int]:
        await client.admin.delete_user(name)
        tokens = [each.id for each in await client.admin.list_tokens() if each.name == name]
        for token_id in tokens if with_tokens else ():
            await client.admin.revoke_token(token_id)
        rules = sum(rule.subject == name for rule in await client.admin.list_rules())
        return [] if with_tokens else tokens, rules

    tokens, rules = with_client(common, work)
    _print_user_change(common, name, "deleted")
    if tokens:
        say(here(f"millpond: {name} still has tokens: millpond token revoke {' '.join(tokens)}{{b}}"))
    if rules:
        say(here(f"millpond: {counted(rules, 'rule')} for {name} stayed: millpond acl list{{b}}"))


def _read_new_password(name: str) -> str:
    """Ask for a password, or read it from standard input. It is never a command line argument, since other
    users of the machine can see those.
    """
    if sys.stdin is None or not sys.stdin.isatty():
        text = "" if sys.stdin is None else _first_line(sys.stdin.buffer)
        if not text:
            raise click.UsageError("standard input has no password")
        return text
    text = click.prompt(f"Password of {name}", hide_input=True, confirmation_prompt="Again", err=True)
    return str(text)


def _first_line(file: BinaryIO) -> str:
    """Return the first line of the input, if possible without waiting for the end of a pipe."""
    line = file.readline(LINE_BYTES_MAX)
    if not json.detect_encoding(line).startswith("utf-8"):  # the byte of a line feed is part of a character
        line += file.read(LINE_BYTES_MAX)
    try:
        return text_of(line).partition("\n")[0]
    except NotText as error:
        raise click.UsageError(f"standard input: {error}") from None


def _print_user_change(common: CommonOptions, name: str, done: str) -> None:
    if common.as_objects:
        common.print_object({"name": name, done: True})
    else:
        print(f"{done} {name}")

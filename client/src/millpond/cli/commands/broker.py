"""`millpond broker`: the same as `python -m millpond_broker`, in this process.

The server package is imported only when the command runs.
"""

from __future__ import annotations

from pathlib import Path

import click

from millpond._platform.loading import loading
from millpond.cli.app import Command
from millpond.cli.texts import LEVELS


@click.command("broker", cls=Command)
@click.option(
    "--config", metavar="FILE", type=click.Path(path_type=Path), help="The configuration file (TOML)."
)
@click.option(
    "--log-level",
    type=click.Choice(LEVELS, case_sensitive=False),
    help="The lowest level to log.  [default: the broker.log_level setting, or info]",
)
@click.option(
    "--alone", is_flag=True, help="Recover as a single broker, after the other voters are permanently lost."
)
@click.option(
    "--with",
    "survivors",
    metavar="DIR...",
    multiple=True,
    help="With --alone: import records from the data directories of other stopped brokers.",
)
@click.argument("more_survivors", metavar="", nargs=-1)
@click.option(
    "--lose-records", is_flag=True, help="With --alone: continue even if records are known to be missing."
)
@click.option("--dry-run", is_flag=True, help="With --alone: only report what may be missing.")
def command(
    config: Path | None,
    log_level: str | None,
    survivors: tuple[str, ...],
    more_survivors: tuple[str, ...],
    **flags: bool,
) -> int:
    """Run one broker in the foreground, until Ctrl-C or SIGTERM stops it cleanly.

    When the broker is ready, it prints its addresses to standard output as one line of JSON. Logs go to
    standard error. Any setting can also be supplied as an environment variable, MILLPOND_SECTION__KEY.

    Examples:
      millpond broker --config broker.toml
      millpond broker --config broker.toml --alone --with /mnt/b4/data /mnt/b5/data --dry-run
      MILLPOND_BROKER__ID=1 MILLPOND_BROKER__DATA_DIR=data millpond broker

    broker.toml:
      [broker]
      id = 1
      data_dir = "data"
      listen = "127.0.0.1:7070"
    """
    if more_survivors and not survivors:  # a Click option takes one value, so the others are arguments
        raise click.UsageError(f"Got unexpected extra argument ({more_survivors[0]})")
    with loading():
        from millpond_broker.app import main  # noqa: PLC0415 - the server, for this command only

    words = ["--" + name.replace("_", "-") for name, is_set in flags.items() if is_set]
    words += [f"--with={path}" for path in (*survivors, *more_survivors)]
    if log_level is not None:
        words += ["--log-level", log_level]
    return main(words if config is None else ["--config", str(config), *words])

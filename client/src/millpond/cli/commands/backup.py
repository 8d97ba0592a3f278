"""`millpond backup`: copy a cluster to a directory or an object store."""

from __future__ import annotations

import math
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn
from urllib.parse import unquote

import click

from millpond._platform import system
from millpond.cli import INCOMPLETE
from millpond.cli.app import Command
from millpond.cli.hints import described
from millpond.cli.output import counted, say
from millpond.cli.progress import RecordBar
from millpond.cli.session import (
    CLIENT_ID,
    ENCRYPTION,
    LONG_TIMEOUT_SECONDS,
    CommonOptions,
    common_with_long_timeout,
    with_client,
)
from millpond.cli.values import Seconds
from millpond.wire.credentials import without_secrets
from millpond.wire.errors import MillpondError

if TYPE_CHECKING:
    from millpond.backup import Saved
    from millpond.backup._scope import Stopped
    from millpond.client import Client

EVERY_SECONDS_MAX: Final = 366 * 24 * 3600
FAILURES_MAX: Final = 3
"""After this many errors that do not pass by themselves, `--every` exits, so that its supervisor notices."""


@click.command("backup", cls=Command)
@click.argument("where", metavar="DIRECTORY|URL")
@click.option(
    "--topic",
    metavar="NAME",
    multiple=True,
    help="Back up only this topic and its priority and dead-letter topics. Can be repeated.",
)
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    help="Keep only this cluster's last N snapshots.  [default: keep all]",
)
@click.option(
    "--every",
    type=Seconds(min=1, max=EVERY_SECONDS_MAX),
    metavar="DURATION",
    help="Back up at this interval, such as 10m, until stopped.  [default: once]",
)
@click.option(
    "--data-dir",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIRECTORY",
    help="Read a stopped broker's data directory instead of a cluster. Requires space for a copy in TMPDIR.",
)
@click.option("--dry-run", is_flag=True, help="Only show what would be copied.")
@common_with_long_timeout
def command(
    common: CommonOptions,
    where: str,
    *,
    topic: tuple[str, ...],
    keep: int | None,
    every: float | None,
    data_dir: Path | None,
    dry_run: bool,
) -> int:
    """Back up a running cluster to a directory or an object store, as a new snapshot.

    A snapshot contains topics with their settings and records, group offsets, work queues with their
    progress, scheduled messages, users, tokens, rules and quotas. Backups are incremental. To resume an
    interrupted backup, rerun the command. Anyone who can read the backups can read all records.

    An unavailable partition does not stop the backup. The command writes an incomplete snapshot, reports what
    is missing and exits with status 3.

    With --every, the command outlasts an outage of the cluster or the store, and the next backup resumes the
    work. It exits if the first backup fails, or if three fail for a lasting cause, such as a rejected token.
    The interval is measured between start times and must be at least 1s. If a backup takes longer, the next
    starts immediately.

    Supported URLs are file:///PATH, s3://BUCKET/PATH, gs://… and az://…. Credentials come from the cloud
    provider's standard environment variables.

    Examples:
      millpond backup /mnt/backups --keep 14
      millpond backup /mnt/backups --every 10m --keep 144
      millpond backup s3://backups/cluster
      millpond backup orders-only --topic orders
      millpond backup /mnt/backups --data-dir /var/lib/millpond
    """
    from millpond.backup import back_up, opened  # noqa: PLC0415 - help needs none of it

    if every is not None:
        if math.isnan(every):
            raise click.UsageError("--every needs a duration, such as 10m")
        if dry_run:
            raise click.UsageError("--every and --dry-run do not go together: a dry run saves nothing")
        if data_dir is not None:
            raise click.UsageError(
                "--every and --data-dir do not go together: that directory does not change"
            )
    directory = None if data_dir is None else _StoppedDataDirectory(data_dir, where, common)

    async def save(client: Client) -> Saved:
        async with opened(where, is_new=True, is_dry=dry_run, timeout=client.connection.timeout) as store:
            with RecordBar() as progress:
                return await back_up(
                    client,
                    store,
                    topics=topic,
                    keep=keep,
                    dry_run=dry_run,
                    progress=progress,
                    stopped=directory.lacks if directory else None,
                )

    async def repeat(client: Client) -> NoReturn:
        assert every is not None, "it was asked for"
        await _repeat(lambda: save(client), lambda saved: _report(common, where, saved, dry_run=False), every)

    if every is not None:
        with_client(common, repeat, call_timeout_s=LONG_TIMEOUT_SECONDS)
    saved = with_client(
        common, save, call_timeout_s=LONG_TIMEOUT_SECONDS, reach=directory.reach if directory else None
    )
    _report(common, where, saved, dry_run=dry_run)
    return INCOMPLETE if saved.missing else 0


async def _repeat(
    save: Callable[[], Awaitable[Saved]], report: Callable[[Saved], None], every_s: float
) -> NoReturn:
    """Begin a backup every `every_s`, or at once after one that took longer. Raises the errors of the first,
    since they mostly come from a wrong command, and the last of `FAILURES_MAX` lasting ones since a success.
    """
    import asyncio  # noqa: PLC0415 - help needs none of it

    clock = asyncio.get_running_loop().time
    began = clock()
    report(await save())
    failures = 0
    while True:
        await asyncio.sleep(began + every_s - clock())
        began = clock()
        try:
            saved = await save()
        except* (MillpondError, OSError) as errors:
            failures += errors.subgroup(_is_lasting) is not None
            if failures == FAILURES_MAX:
                raise click.ClickException(f"{failures} backups have failed: {_reason(errors)}") from None
            say(f"millpond: this backup has failed, and the next will try again: {_reason(errors)}")
        else:
            failures = 0
            report(saved)


def _is_lasting(error: BaseException) -> bool:
    """Whether an error remains until somebody changes the credentials, the command or the cluster."""
    if isinstance(error, MillpondError):
        return not (error.retriable or isinstance(error, TimeoutError))
    return isinstance(error, PermissionError)


def _reason(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    text = described(error, "backup") if isinstance(error, MillpondError) else str(error)
    return without_secrets(" ".join(text.split()))


def _report(common: CommonOptions, where: str, saved: Saved, *, dry_run: bool) -> None:
    for note in (*saved.notes, *(f"incomplete: {text}" for text in saved.missing)):
        say(f"millpond: {note}")
    _print_backup_result(common, where, saved, dry_run=dry_run)
    if sys.stdout is not None:
        sys.stdout.flush()


class _StoppedDataDirectory:
    """A stopped broker's data directory as the source of a backup. `reach` sets `lacks` to the data that is
    missing from it.
    """

    def __init__(self, path: Path, where: str, common: CommonOptions) -> None:
        context = click.get_current_context()
        for name in ("bootstrap", *ENCRYPTION):
            if context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
                option = "--" + name.replace("_", "-")
                raise click.UsageError(f"--data-dir reads no cluster, so it cannot be combined with {option}")
        target = unquote(where.removeprefix("file://")) if where.startswith("file://") else where
        if "://" not in target and Path(target).resolve().is_relative_to(path.resolve()):
            raise click.UsageError("the backups cannot be inside the data directory")
        self._path = path
        self._timeout_s = LONG_TIMEOUT_SECONDS if common.timeout is None else common.timeout
        self.lacks: Stopped | None = None

    @asynccontextmanager
    async def reach(self, timeout: float) -> AsyncIterator[Client]:
        """Connect to a broker that serves a copy of the directory for as long as the block runs."""
        from millpond.backup._scope import Stopped  # noqa: PLC0415 - help needs none of it
        from millpond.client import connect  # noqa: PLC0415 - as above

        if not system.IS_POSIX:
            raise click.UsageError(system.NEEDS_POSIX.format("millpond backup --data-dir"))
        from millpond_broker.stopped import served_copy  # noqa: PLC0415 - the server, for this option only

        async with served_copy(self._path, lambda line: say(f"millpond: {line}"), self._timeout_s) as copy:
            self.lacks = Stopped(absent=copy.absent, doubts=copy.doubts, is_secured=copy.is_secured)
            async with connect(
                copy.address, client_id=CLIENT_ID, timeout=timeout, token=copy.token, tls=False, tracing=False
            ) as client:
                yield client


def _print_backup_result(common: CommonOptions, where: str, saved: Saved, *, dry_run: bool) -> None:
    if common.as_objects:
        common.print_object({"where": where, "dry_run": dry_run, **saved.as_dict()})
        return
    found = f"{counted(saved.topics, 'topic')} with {counted(saved.records, 'record')}"
    beside = f"{counted(saved.groups, 'group')}, {counted(saved.queues, 'queue')}"
    if dry_run:
        print(f"would save {found}, of which {saved.new_records:,} are new; {beside}")
        return
    print(f"saved {found}, {beside}, {counted(saved.scheduled, 'scheduled message')}")
    print(f"  {saved.new_records:,} new records, {saved.new_bytes:,} bytes written to {where}")
    print(f"  snapshot {saved.id}" + (", incomplete" if saved.missing else ""))

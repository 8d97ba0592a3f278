"""`millpond mirror`: keep a standby cluster, and promote it. `millpond.mirror` does the work."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import click

from millpond.cli import INCOMPLETE, REFUSED, STALE
from millpond.cli.app import CommandGroup
from millpond.cli.hints import here, is_default_cluster
from millpond.cli.output import counted, printable, say
from millpond.cli.progress import RecordBar
from millpond.cli.session import (
    CLIENT_ID,
    LONG_TIMEOUT_SECONDS,
    TIMEOUT_SECONDS,
    CommonOptions,
    common,
    common_with_long_timeout,
    with_client,
)
from millpond.cli.source_cluster import Source, about_source, source_options
from millpond.cli.standby_text import promoted_lines, rehearsed_lines, span_text, status_lines
from millpond.cli.values import Mebibytes, Seconds
from millpond.wire.credentials import without_secrets
from millpond.wire.errors import (
    BrokerNotReady,
    ClusterUnavailable,
    InvalidRequest,
    MillpondError,
    MirrorFenced,
    OperationTimeout,
    UnknownGroup,
    UnknownTopic,
    UnsupportedFormat,
)

if TYPE_CHECKING:
    from millpond.client import Client
    from millpond.mirror import MirrorStatus, Promoted

T = TypeVar("T")

DAY_SECONDS: Final = 86_400
NAMED_MAX: Final = 10
"""The most workers and members that the question of `reset` names."""
PAUSE_SECONDS: Final = 2.0
"""The time between two tries to begin, while a cluster is down."""


@click.group("mirror", cls=CommandGroup)
def command() -> None:
    """Replicate a cluster to a standby, and fail over to it.

    The mirror periodically copies a consistent view of the source, called a recovery point. Writes made after
    the last recovery point are lost on failover.

    Examples:
      millpond mirror run --from east:7070 -b west:7070
      millpond mirror status -b west:7070
      millpond mirror promote -b west:7070 --drain
    """


async def _until_up(attempt: Callable[[], Awaitable[T]], on_outage: Callable[[MillpondError], None]) -> T:
    """Repeat something for as long as a cluster is down, and tell `on_outage` each time."""
    while True:
        try:
            return await attempt()
        except (ClusterUnavailable, OperationTimeout, BrokerNotReady) as error:
            on_outage(error)
        await asyncio.sleep(PAUSE_SECONDS)


@asynccontextmanager
async def _as_source(opening: Awaitable[Client]) -> AsyncIterator[Client]:
    """Connect to the source. An error says that it is about that cluster, and not about the one of -b."""
    try:
        client = await opening
    except MillpondError as error:
        raise click.ClickException(about_source(error)) from None
    try:
        yield client
    finally:
        await client.close()


@command.command("run")
@source_options("Source bootstrap brokers.  [env: MILLPOND_FROM]")
@click.option(
    "--every",
    type=Seconds(min=0.05, max=DAY_SECONDS),
    default=2.0,
    metavar="DURATION",
    help="Interval between recovery points.  [default: 2s]",
)
@click.option(
    "--rate",
    type=Mebibytes(0.001, 1e6),
    metavar="MIB",
    help="Copy rate limit, in MiB per second.  [default: no limit]",
)
@click.option(
    "--accept-loss",
    metavar="ID",
    help="Continue after the source has lost data, and delete that data from the standby too. The mirror"
    " prints the ID when it stops.",
)
@common
def run(
    common: CommonOptions, *, source: Source, every: float, rate: float | None, accept_loss: str | None
) -> int:
    """Continuously copy the source cluster (--from) to the standby (-b). Run it near the source.

    The mirror copies topics with their settings, groups, queues, jobs, scheduled messages, schemas and
    permissions. A new standby must have no topics. Standbys are read-only. If either cluster is unavailable,
    the mirror waits for it. After a crash, rerun the command to resume.

    The mirror needs `administer` permission on both clusters. Source credentials and TLS settings come only
    from the --from-… options and MILLPOND_FROM_… variables, never from the standby's settings.

    The exit status is 4 if restarting will not help: a promotion or another mirror has taken over, the source
    has lost data that was already copied, or these clusters cannot be paired as source and standby.

    Examples:
      millpond mirror run --from east:7070 -b west:7070
      millpond mirror run --from east:7070 --from-ca east.crt --from-token-file east.token --rate 50
    """
    from millpond import mirror  # noqa: PLC0415 - help needs none of it
    from millpond.client import connect  # noqa: PLC0415 - as above

    address = source.address
    if address is None:
        raise click.UsageError("name the source with --from HOST:PORT")
    rate_bytes = None if rate is None else int(rate * (1 << 20))
    bootstrap = None if is_default_cluster() else common.bootstrap
    log = _MirrorLog(common)

    @asynccontextmanager
    async def reach(timeout_s: float) -> AsyncIterator[Client]:
        standby = await _until_up(
            lambda: connect(bootstrap, client_id=CLIENT_ID, timeout=timeout_s, tracing=False),
            lambda error: log.waiting(f"the standby cannot be reached: {error}"),
        )
        try:
            yield standby
        finally:
            await standby.close()

    async def follow(standby: Client) -> None:
        opening = _until_up(
            lambda: source.connect(address, standby.connection.timeout),
            lambda error: log.waiting(about_source(error)),
        )
        async with _as_source(opening) as primary:
            following = partial(
                mirror.run,
                primary,
                standby,
                every=every,
                rate=rate_bytes,
                progress=log,
                on_status=log.show,
                accept_loss=accept_loss,
            )
            # Only the first checks of `run` fail for an outage.
            await _until_up(following, lambda error: log.waiting(str(error)))

    try:
        with log, _without_warnings_of_clients():
            with_client(common, follow, reach=reach)
    except (MirrorFenced, InvalidRequest, UnsupportedFormat) as error:
        say(f"millpond: {error}")
    return REFUSED


@contextmanager
def _without_warnings_of_clients() -> Iterator[None]:
    """Leave out a client's own warning of an outage. The mirror tells of it too, and names the cluster."""

    def is_wanted(record: logging.LogRecord) -> bool:
        return not any(isinstance(each, ClusterUnavailable) for each in record.args or ())

    logger = logging.getLogger("millpond")
    logger.addFilter(is_wanted)
    try:
        yield
    finally:
        logger.removeFilter(is_wanted)


class _MirrorLog(RecordBar):
    """Shows the first copy, and says when a mirror begins to wait or to work. Problems are in its log."""

    def __init__(self, common: CommonOptions) -> None:
        self._common = common
        self._outage = ""
        self._has_begun = False
        self._is_following = False

    def waiting(self, outage: str) -> None:
        if outage != self._outage:
            say(f"millpond: {without_secrets(outage)}; waiting")
        self._outage = outage

    def begin(self, records: int) -> None:
        if not self._has_begun:
            say(f"millpond: the first copy has {counted(records, 'record')} to go")
        self._has_begun = True
        super().begin(records)

    def show(self, status: MirrorStatus) -> None:
        was_following = self._is_following
        self._is_following = status.moment is not None and not status.problem
        if was_following or not self._is_following:
            return
        self.stop()
        if self._common.as_objects:
            self._common.print_object(status.as_dict())
        else:
            print(f"{self._common.bootstrap} follows {status.other}, with {counted(status.topics, 'topic')}")
        if sys.stdout is not None:
            sys.stdout.flush()


@command.command("status")
@click.option(
    "--max-age",
    type=Seconds(min=0, min_open=True),
    metavar="DURATION",
    help="Exit with status 3 unless the cluster is a standby lagging by at most DURATION.",
)
@common
def status(common: CommonOptions, *, max_age: float | None) -> int:
    """Show how far a standby lags behind its source, and why. For any other cluster, show its role.

    Only that cluster is queried, so this works even when the source or mirror is down.

    Examples:
      millpond mirror status -b west:7070
      millpond mirror status -b west:7070 --max-age 1m -o json
    """
    from millpond import mirror  # noqa: PLC0415 - help needs none of it

    found = with_client(common, mirror.status)
    if common.as_objects:
        common.print_object(found.as_dict())
    else:
        print(*status_lines(common.bootstrap, found), sep="\n")
    is_recent = max_age is None or (found.age is not None and found.age <= max_age and not found.loss)
    if is_recent:
        return 0
    if found.loss:
        say("millpond: the source has lost data since the last recovery point")
    elif found.age is None:
        say("millpond: this cluster is not a standby, or has no recovery point yet")
    else:
        say(f"millpond: the last recovery point is {span_text(found.age)} old, which is more than --max-age")
    return STALE


@command.command("promote")
@click.option("--drain", is_flag=True, help="Drain the source first so that no data is lost.")
@click.option(
    "--drain-timeout",
    type=Seconds(min=0, max=DAY_SECONDS),
    metavar="DURATION",
    help="Time allowed for the source's running jobs to finish.  [default: 60s]",
)
@click.option(
    "--max-age",
    type=Seconds(min=0, min_open=True),
    metavar="DURATION",
    help="Fail if the standby's lag exceeds DURATION.",
)
@click.option(
    "--dry-run", is_flag=True, help="Only show what would be kept and lost. The mirror keeps running."
)
@source_options("Source bootstrap brokers.  [default: MILLPOND_FROM, or the brokers the mirror used]")
@common_with_long_timeout
def promote(
    common: CommonOptions,
    *,
    drain: bool,
    drain_timeout: float | None,
    max_age: float | None,
    dry_run: bool,
    source: Source,
) -> int:
    """Fail over by making a standby writable and stopping its mirror. This cannot be undone.

    Writes that the source acknowledged after the standby's last recovery point are lost. The source is not
    notified.

    With --drain, the source stops starting jobs, lets running jobs finish, and then permanently rejects
    writes. No data is lost. If the drain fails, the source resumes normal operation and you must restart the
    mirror.

    If the command is interrupted, rerun it to resume. The exit status is 3 if the standby was promoted with
    missing data, which the output lists.

    Examples:
      millpond mirror promote -b west:7070 --dry-run
      millpond mirror promote -b west:7070 --max-age 5m
      millpond mirror promote -b west:7070 --drain --drain-timeout 5m
    """
    from millpond import mirror  # noqa: PLC0415 - help needs none of it
    from millpond.mirror._promoting import DRAIN_SECONDS  # noqa: PLC0415 - as above

    of_drain = source.flags if drain_timeout is None else ("--drain-timeout",)
    if of_drain and not drain:
        raise click.UsageError(f"{of_drain[0]} needs --drain; without it, the source is not asked")

    async def work(standby: Client) -> tuple[MirrorStatus, str, Promoted]:
        before = await mirror.status(standby)
        promoting = partial(mirror.promote, standby, max_age=max_age)
        if not drain:
            return before, before.other, await promoting(dry_run=dry_run)
        if before.moment is None:
            raise click.ClickException(status_lines(common.bootstrap, before)[0])
        address = source.address or before.other
        timeout_s = DRAIN_SECONDS if drain_timeout is None else drain_timeout
        async with _as_source(source.connect(address, common.timeout or TIMEOUT_SECONDS)) as primary:
            primary.connection.timeout = standby.connection.timeout
            is_too_old = before.role == "standby" and max_age is not None and (before.age or 0) > max_age
            if (
                dry_run or is_too_old or before.loss
            ):  # the dry run then refuses, before anything is said about a drain
                rehearsed = await promoting(drain_source=primary, dry_run=True)
                if dry_run:
                    return before, address, rehearsed
            say(f"millpond: draining {address}")
            try:
                return before, address, await promoting(drain_source=primary, drain_timeout=timeout_s)
            except (MillpondError, asyncio.CancelledError):
                say(f"millpond: see whether the source works with: millpond mirror status -b {address}")
                say("millpond: repeat this command, or start the mirror again")
                raise

    before, address, promoted = with_client(common, work, call_timeout_s=LONG_TIMEOUT_SECONDS)
    if promoted.warning:
        say(f"millpond: warning: {promoted.warning}")
    for note in (*promoted.notes, *(f"incomplete: {text}" for text in promoted.missing)):
        say(f"millpond: {note}")
    if common.as_objects:
        common.print_object({"source": address, **promoted.as_dict()})
    elif dry_run:
        print(*rehearsed_lines(common.bootstrap, address, promoted, before), sep="\n")
    else:
        print(*promoted_lines(common.bootstrap, address, promoted), sep="\n")
    return INCOMPLETE if promoted.missing else 0


@command.command("retire")
@click.option(
    "--successor",
    default="",
    metavar="HOST:PORT",
    help="The new cluster's address, which clients see in their errors.",
)
@common
def retire(common: CommonOptions, *, successor: str) -> None:
    """Make the old source read-only after a failover. It keeps its data, and can be read and backed up.

    A retired cluster rejects writes, and its workers and group consumers stop. Use `mirror reset` to make it
    a standby, or `mirror reopen --force` to reopen it.

    Examples:
      millpond mirror retire -b east:7070 --successor west:7070
    """
    from millpond import mirror  # noqa: PLC0415 - help needs none of it

    with_client(common, lambda client: mirror.retire(client, successor=successor))
    if common.as_objects:
        common.print_object({"role": "retired"})
    else:
        print(f"{common.bootstrap} is retired: it keeps its data, and takes no writes")
        print(here("to make it a standby, back it up, and then: millpond mirror reset{b}"))
        print(here("if this was the wrong cluster: millpond mirror reopen{b} --force"))


async def _users_of(client: Client) -> list[str]:
    """Describe the workers and the members of groups that are connected to a cluster."""
    users = []
    for queue in await client.admin.list_queues():
        with suppress(UnknownTopic, UnknownGroup):
            users += [
                f"worker {worker.process or worker.id} of {queue.topic} in {queue.group}, at {worker.address}"
                for worker in (await client.admin.describe_queue(queue.topic, queue.group)).members
            ]
    for group in [listed.group for listed in await client.admin.list_groups() if listed.members]:
        with suppress(UnknownGroup):
            users += [
                f"member {member.client_id or member.id} of {group}, at {member.address}"
                for member in (await client.admin.describe_group(group)).members
            ]
    return users


async def _say_users(client: Client) -> None:
    try:
        users = await _users_of(client)
    except MillpondError as error:
        say(f"millpond: it is not known who uses this cluster: {error}")
        return
    for user in users[:NAMED_MAX]:
        say(printable(f"millpond: in use by the {user}"))
    if len(users) > NAMED_MAX:
        say(f"millpond: and by {len(users) - NAMED_MAX:,} more")


@command.command("reset")
@click.option(
    "--yes",
    is_flag=True,
    help="Confirm the reset. Otherwise, the command only shows what it would delete and who is using the"
    " cluster.",
)
@common_with_long_timeout
def reset(common: CommonOptions, *, yes: bool) -> None:
    """Permanently delete all topics in a cluster and turn it into a standby for a mirror.

    Use this on the old source after a failover without a drain. It may hold records that exist nowhere else,
    so back it up first.

    Examples:
      millpond mirror reset -b east:7070 --yes
    """
    from millpond import mirror  # noqa: PLC0415 - help needs none of it

    async def work(client: Client) -> int:
        names = sorted(topic.name for topic in await client.admin.list_topics())
        if not yes:
            role = (await mirror.status(client)).role
            if role not in ("standby", "promoting"):
                await _say_users(client)
            example = f", such as {names[0]}" if names else ""
            loss = f"would lose {counted(len(names), 'topic')}{example}"
            advice = here("if you are sure: millpond mirror reset{b} --yes")
            raise click.ClickException(f"{common.bootstrap} has the role {role}, and {loss}; {advice}")
        await mirror.reset(client)
        return len(names)

    deleted = with_client(common, work, call_timeout_s=LONG_TIMEOUT_SECONDS)
    if common.as_objects:
        common.print_object({"role": "standby", "deleted_topics": deleted})
    else:
        print(f"deleted {counted(deleted, 'topic')}; {common.bootstrap} is an empty standby")
        print(here("next: millpond mirror run --from HOST:PORT{b}"))


@command.command("reopen")
@click.option(
    "--force", is_flag=True, help="Reopen even a retired cluster. Both clusters may then accept writes."
)
@common
def reopen(common: CommonOptions, *, force: bool) -> None:
    """Make a source writable again after an interrupted `promote --drain`. Restart its mirror afterward.

    Examples:
      millpond mirror reopen -b east:7070
    """
    from millpond import mirror  # noqa: PLC0415 - help needs none of it

    with_client(common, lambda client: mirror.reopen(client, force=force))
    if common.as_objects:
        common.print_object({"role": "primary"})
    else:
        print(
            f"{common.bootstrap} is a primary, and takes writes; start its mirror again, unless it is running"
        )

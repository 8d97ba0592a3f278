"""Which failures end `backup --every`."""

import errno

import click
import pytest

from millpond.cli.commands import backup
from millpond.errors import ClusterUnavailable, Forbidden, OperationTimeout, Unauthenticated


class Stopped(Exception):
    pass


async def repeat_through(error):
    """Fail ten backups after the first. Returns what has ended the command, and after how many."""
    outcomes = [None, *[error] * 10, Stopped()]

    async def save():
        if (outcome := outcomes.pop(0)) is not None:
            raise outcome

    with pytest.raises((Stopped, click.ClickException, ExceptionGroup)) as ended:
        await backup._repeat(save, bool, 0)
    return ended.type, 11 - len(outcomes)


@pytest.mark.parametrize(
    "error",
    [
        ClusterUnavailable(tried={}),
        OperationTimeout(what="a backup", timeout=1),
        OSError(errno.ENOSPC, "full"),
        ExceptionGroup("partitions", [OSError(errno.EIO, "away")]),
    ],
)
async def test_backups_outlast_an_outage(error):
    assert await repeat_through(error) == (Stopped, 11)


@pytest.mark.parametrize(
    "error",
    [
        Unauthenticated(reason="revoked"),
        Forbidden(principal="ann", operation="read", resource="t"),
        PermissionError(),
    ],
)
async def test_backups_end_for_a_lasting_cause(error):
    assert (await repeat_through(error))[1] == backup.FAILURES_MAX

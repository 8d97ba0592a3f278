"""When `millpond produce` sends what is for later."""

from __future__ import annotations

from datetime import UTC, datetime

import click
import pytest

from millpond.cli.scheduling import Times, _times_of
from millpond.cli.values import retries_of


@pytest.mark.parametrize(
    ("delay", "seconds"), [("0", 0), ("90", 90), ("1.5", 1.5), ("30s", 30), ("1h30m", 5400), ("2d", 172_800)]
)
def test_a_delay_is_a_number_of_seconds_or_has_units(delay: str, seconds: float) -> None:
    assert _times_of(delay, None, None, None, None) == Times(seconds, None, None, "UTC", None)


def test_a_time_has_a_zone_and_a_cron_expression_a_name() -> None:
    at = _times_of(None, "2030-01-01T08:00:00Z", None, None, "a")
    assert at == Times(None, datetime(2030, 1, 1, 8, tzinfo=UTC), None, "UTC", "a")
    cron = _times_of(None, None, "0 2 * * *", "Europe/Paris", "nightly")
    assert cron == Times(None, None, "0 2 * * *", "Europe/Paris", "nightly")
    assert _times_of(None, None, None, None, None) is None


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (("1h", "2030-01-01", None, None, None), "exclude each other"),
        (("soon", None, None, None, None), "not a valid delay"),
        (("-1", None, None, None, None), "not a valid delay"),
        ((None, "tomorrow", None, None, None), "not a time"),
        ((None, "1797971916", None, None, None), "not a time"),
        ((None, None, "* * * * *", None, None), "needs an --id"),
        (("1h", None, None, "UTC", None), "--timezone applies to --cron"),
        ((None, None, None, None, "a"), "need --delay"),
    ],
)
def test_what_makes_no_sense_is_refused(options: tuple[str | None, ...], told: str) -> None:
    with pytest.raises(click.UsageError) as refused:
        _times_of(*options)
    assert told in refused.value.message


def test_an_interval_needs_an_id() -> None:
    assert _times_of(None, None, None, None, "tick", every="10s") == Times(
        None, None, None, "UTC", "tick", 10
    )
    with pytest.raises(click.UsageError, match="--every needs an --id"):
        _times_of(None, None, None, None, None, every="10s")


@pytest.mark.parametrize(
    ("text", "meant"),
    [("3s", [3]), ("3x", 3), ("5, 1m,1h", [5, 60, 3600]), ("", []), ("0", 0), ("0s", [0]), ("0,0", [0, 0])],
)
def test_retries_are_waits_unless_they_are_0_or_end_in_x(text: str, meant: object) -> None:
    assert retries_of(click.Context(click.Command("work")), click.Option(["--retries"]), text) == meant


def test_a_bare_number_of_retries_is_rejected() -> None:
    with pytest.raises(click.BadParameter, match=r"3x.*3s"):
        retries_of(click.Context(click.Command("work")), click.Option(["--retries"]), "3")

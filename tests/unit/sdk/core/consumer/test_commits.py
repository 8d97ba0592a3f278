"""When automatic commits leave."""

import pytest

from millpond._core.consumer.commits import BEAT_SECONDS, seconds_to_commit


@pytest.mark.parametrize("interval", [1.0, 1.7, 5.0, 60.0])
def test_members_that_began_at_any_time_commit_together_and_not_later_than_asked(interval: float) -> None:
    for began in (1_700_000_000.0, 1_700_000_000.1, 1_700_000_000.2499, 1_700_000_007.9):
        wait = seconds_to_commit(interval, began)
        assert interval - BEAT_SECONDS <= wait <= interval
        beats = (began + wait) / BEAT_SECONDS
        assert beats == pytest.approx(round(beats), abs=1e-5)


def test_a_short_interval_is_kept_exactly() -> None:
    for interval in (0.1, 0.5, 0.9):
        assert seconds_to_commit(interval, 1_700_000_000.03) == interval

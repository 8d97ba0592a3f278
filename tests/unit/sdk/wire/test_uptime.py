"""What counts as a broker's uptime (rule 45)."""

from millpond.wire.uptime import DAY_MS, SPANS_MAX, STEP_MS_MAX, Span, Uptime

NOW, HOUR = 20_000 * DAY_MS, 3_600_000


def noted(*notes):
    """Each note has the hours on the wall clock and on the monotonic one, and whether the broker serves."""
    uptime = Uptime()
    for wall, monotonic, is_serving in notes:
        uptime.note(NOW + wall * HOUR, monotonic * HOUR, is_serving=is_serving)
    return uptime


def test_sleep_and_time_without_a_controller_do_not_count():
    uptime = noted((0, 0, True), (1, 1, True), (50, 2, False), (60, 12, True), (61, 13, True))
    assert uptime.since_ms(0) == 3 * HOUR
    assert uptime.since_ms(NOW + 2 * HOUR) == 2 * HOUR
    assert [uptime.time_before(hours * HOUR) for hours in (1, 2, 4)] == [NOW + 60 * HOUR, NOW + 49 * HOUR, 0]


def test_a_process_that_was_frozen_for_a_month_counts_one_step():
    assert noted((0, 0, True), (720, 720, True)).since_ms(0) == STEP_MS_MAX


def test_what_was_noted_by_a_clock_that_was_ahead_does_not_count_for_later_users():
    uptime = noted((0, 0, True), (721, 1, True), (725, 5, True), (6, 6, True))
    assert uptime.since_ms(NOW + 6 * HOUR) == 0


def test_old_spans_are_joined_without_a_gain_or_loss():
    uptime = noted(*((10 * step, step, True) for step in range(2 * SPANS_MAX + 1)))
    assert len(uptime.spans) == SPANS_MAX
    assert uptime.since_ms(0) == 2 * SPANS_MAX * HOUR
    assert uptime.spans[0] == Span(NOW + 9 * HOUR, NOW + (10 + SPANS_MAX) * HOUR)

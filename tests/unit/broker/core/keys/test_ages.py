"""A key lives its time whatever the wall clocks say, and not much longer (rule K5)."""

from __future__ import annotations

from millpond_broker.core.keys.ages import DOUBT_MS, MARKS_MAX, Ages, Arrivals


def test_a_new_leader_counts_from_when_it_had_the_record():
    arrivals = Arrivals()
    arrivals.note(5, 1000)
    ages = Ages(arrivals, foreign_end=7, steady_ms=9000)
    written, expires, now = 100_000, 130_000, 159_000
    assert [ages.is_in_doubt(version, expires, now) for version in (5, 7, 8)] == [True, True, False]
    assert [ages.left_ms(version, written, expires, now, 10_000) for version in (5, 7)] == [21_000, 29_000]


def test_restarts_do_not_keep_a_key_for_longer_than_clocks_can_differ():
    ages, day = Ages(Arrivals(), foreign_end=7, steady_ms=0), 86_400_000
    assert ages.left_ms(5, 0, day, day, 10) == DOUBT_MS
    assert not ages.is_in_doubt(5, day, day + DOUBT_MS)


def test_a_jump_ahead_puts_the_own_records_in_doubt_and_a_pause_does_not():
    ages = Ages(Arrivals(), foreign_end=0, steady_ms=0)
    for before, now, after in (0, 1000, 0), (10, 1010, 500), (600, 1900, 900):
        ages.read_clocks(before, now, after, log_end=3)
    assert not ages.is_in_doubt(3, 1500, 1900)
    ages.read_clocks(1000, 9000, 1000, log_end=3)
    assert [ages.is_in_doubt(version, 5000, 9000) for version in (3, 4)] == [True, False]


def test_offsets_that_are_used_again_are_new():
    arrivals = Arrivals()
    for end, now in (3, 10), (9, 20), (4, 30), (9, 40):
        arrivals.note(end, now)
    assert [arrivals.had_at(version, 99) for version in (3, 9, 10)] == [10, 40, 99]


def test_few_marks_make_no_record_older_and_none_much_younger():
    arrivals, count = Arrivals(), 20_000
    for end in range(1, count + 1):
        arrivals.note(end, 250 * end)
        assert len(arrivals._marks) <= MARKS_MAX
    for version in range(1, count):
        assert 0 <= arrivals.had_at(version, 250 * count) - 250 * version <= 250 * (count - version) / 20

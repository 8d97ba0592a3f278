"""Refusals are counted within a bound, and latencies in buckets give percentiles."""

from millpond.wire.activity import bucket_names, percentile
from millpond.wire.errors import ErrorCode
from millpond_broker.observe.refusals import COUNTS_MAX, QUIET_SECONDS, STORAGE_FULL_QUIET_SECONDS, Refusals


def test_a_topic_refuses_until_it_has_been_quiet():
    refusals = Refusals()
    for now in (1, 2):
        refusals.add(b"t", ErrorCode.QUEUE_FULL, now)
        refusals.add(b"t", ErrorCode.NOT_LEADER, now)
    assert refusals.recent(3) == {b"t": {"QUEUE_FULL": 2}}
    later = 2 + QUIET_SECONDS
    assert refusals.recent(later) == {}
    refusals.add(b"t", ErrorCode.QUEUE_FULL, later)
    assert refusals.recent(later) == {b"t": {"QUEUE_FULL": 1}}
    assert list(refusals.totals()) == [(b"t", ErrorCode.QUEUE_FULL, 3)]


def test_a_full_disk_is_listed_only_while_producers_retry():
    refusals = Refusals()
    refusals.add(b"t", ErrorCode.FORBIDDEN, 0)
    for now in range(10):
        refusals.add(b"t", ErrorCode.STORAGE_FULL, now)
    assert refusals.recent(10) == {b"t": {"FORBIDDEN": 1, "STORAGE_FULL": 10}}
    assert refusals.recent(9 + STORAGE_FULL_QUIET_SECONDS) == {b"t": {"FORBIDDEN": 1}}


def test_the_stalest_count_makes_room():
    refusals = Refusals()
    for number in range(COUNTS_MAX + 5):
        refusals.add(b"%d" % number, ErrorCode.FORBIDDEN, 0)
        refusals.add(b"busy", ErrorCode.FORBIDDEN, 0)
    assert len(refusals.recent(0)) == COUNTS_MAX
    assert refusals.recent(0)[b"busy"] == {"FORBIDDEN": COUNTS_MAX + 5}


def test_a_few_slow_ones_show_in_the_high_percentile_only():
    counts = dict(zip(bucket_names("t", (10, 100)), (98, 0, 2), strict=True)) | {"t": 5, "u:0:1": 900}
    assert [percentile("t", counts, share) for share in (0.49, 0.99)] == [5, 100]
    assert percentile("none", counts, 0.5) is None

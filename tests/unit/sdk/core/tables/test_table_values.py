"""Which record of a key counts in a table whose topic has grown."""

from millpond._core.tables.table_values import TableValues


def test_a_record_from_a_slow_clock_does_not_bring_back_the_value_in_an_older_partition():
    values = TableValues(keys_may_stray=True)
    assert values.track_newest("k", 1, 30)
    assert values.track_newest("k", 1, 10)
    assert not values.track_newest("k", 0, 20)

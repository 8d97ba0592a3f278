"""The credit of a replication stream (rule 38)."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from millpond_broker.core.replication.flow_control import Credit, NextPush


def test_an_untouched_window_admits_a_batch_of_any_size() -> None:
    """Rule 38: or one that is larger than the window would never pass."""
    credit = Credit[str](100, 50)
    credit.ready("a")
    assert credit.take() == NextPush("a", 50)
    credit.pushed("a", 1000)
    credit.ready("b")
    assert credit.take() is None
    assert credit.returned("a", 1000)
    assert credit.take() == NextPush("b", 50)


def test_a_partition_leaves_credit_for_the_others() -> None:
    """Rule 38: a cap for each inside the window, and turns."""
    credit = Credit[str](100, 50)
    for key in "ab":
        credit.ready(key)
    assert credit.take() == NextPush("a", 50)
    credit.pushed("a", 50)
    credit.ready("a")
    assert credit.take() == NextPush("b", 50)
    credit.pushed("b", 20)
    credit.ready("b")
    assert credit.take() == NextPush("b", 30), "a has its part"
    assert credit.returned("a", 10)
    assert credit.take() == NextPush("a", 10)


def test_a_partition_pushes_at_once_only_within_its_credit_and_ahead_of_nobody() -> None:
    credit = Credit[str](100, 50)
    credit.pushed("a", 70)
    assert (credit.unclaimed("a"), credit.unclaimed("b")) == (0, 30)
    assert credit.returned("a", 50)
    assert (credit.unclaimed("a"), credit.unclaimed("b")) == (30, 50)
    credit.ready("c")
    assert credit.unclaimed("b") == 0
    assert credit.take() == NextPush("c", 50)
    credit.pushed("c", 200)
    assert credit.unclaimed("b") == 0


def test_no_push_is_larger_than_what_is_left_of_the_window() -> None:
    credit = Credit[str](100, 50)
    credit.pushed("a", 90)
    credit.ready("b")
    assert credit.take() == NextPush("b", 10)


def test_credit_comes_back_for_what_was_sent_and_for_no_more() -> None:
    credit = Credit[str](100, 50)
    credit.pushed("a", 10)
    assert not credit.returned("a", 11)
    assert not credit.returned("b", 0)
    assert not credit.returned("a", -1)
    assert credit.returned("a", 10)
    assert credit.outstanding_bytes == 0
    assert not credit._outstanding, "nothing is kept of who has nothing"


def test_a_partition_that_is_ready_twice_has_one_turn() -> None:
    credit = Credit[str](100, 50)
    credit.ready("a")
    credit.ready("a")
    assert credit.take() is not None
    assert credit.take() is None


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 80)), max_size=60))
def test_outstanding_bytes_are_bounded_and_no_partition_starves(rounds: list[tuple[int, int]]) -> None:
    credit = Credit[int](100, 40)
    sent: Counter[int] = Counter()
    turns: Counter[int] = Counter()
    for key in range(4):
        credit.ready(key)
    for key, size_bytes in rounds:
        if (turn := credit.take()) is not None:
            credit.pushed(turn.key, size_bytes)
            sent[turn.key] += size_bytes
            turns[turn.key] += 1
            credit.ready(turn.key)
        assert credit.outstanding_bytes == sent.total() < 100 + 80
        assert max(sent.values(), default=0) < 40 + 80
        back = min(size_bytes, sent[key])
        assert credit.returned(key, back) or not back
        sent[key] -= back
    for key in range(4):
        credit.returned(key, sent[key])
    for _ in range(4):
        turn = credit.take()
        assert turn is not None
        turns[turn.key] += 1
    assert len(turns) == 4, "everybody had a turn"

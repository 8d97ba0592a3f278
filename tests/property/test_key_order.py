"""Messages of a key are handled one after the other, whatever fails meanwhile: beside a naive model."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from millpond._core.worker.key_order import KeyOrder

STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("arrive"), st.sampled_from("aabbc")),
        st.tuples(st.sampled_from(["ack", "nack", "dead"]), st.integers(0, 20)),
        st.tuples(st.just("again"), st.just(0)),
        st.tuples(st.just("reset"), st.just(0)),
    ),
    max_size=120,
)


class Model:
    """All unsettled messages of a partition, as a broker has them. One may begin if it is here, and is the
    first of its key.
    """

    def __init__(self) -> None:
        self.keys: dict[int, str] = {}
        self.here: set[int] = set()
        """Messages that the worker has and has not begun."""
        self.at_work: set[int] = set()

    def free(self) -> list[int]:
        firsts = {key: offset for offset, key in sorted(self.keys.items(), reverse=True)}
        busy = {self.keys[offset] for offset in self.at_work}
        return sorted(offset for key, offset in firsts.items() if key not in busy and offset in self.here)


@given(STEPS)
def test_a_message_begins_as_soon_as_those_before_it_with_its_key_are_settled(steps) -> None:
    order, model, end = KeyOrder(), Model(), 0

    def arrive(offset: int) -> None:
        model.here.add(offset)
        order.add(offset, model.keys[offset], offset)

    def away(keys: str) -> list[int]:
        gone = model.keys.keys() - model.here - model.at_work
        return sorted(offset for offset in gone if model.keys[offset] in keys)

    for step, argument in steps:
        working = sorted(model.at_work)
        if step == "arrive":
            for offset in away(argument):  # brokers send these first
                arrive(offset)
            model.keys[end] = argument
            arrive(end)
            end += 1
        elif step == "again":
            for offset in away("abc")[:1]:
                arrive(offset)
        elif step == "reset":
            assert sorted(order.reset()) == sorted(model.here)
            model.here.clear()
            for offset in sorted(model.keys.keys() - model.at_work):
                arrive(offset)
        elif working:
            offset = working[argument % len(working)]
            model.at_work.discard(offset)
            if step == "nack":
                order.failed(offset)
            else:
                del model.keys[offset]
                order.settled(offset)
        free = model.free()
        assert sorted(order.begin()) == free
        for offset in free:
            model.here.remove(offset)
            model.at_work.add(offset)


def test_a_message_that_comes_again_while_it_runs_is_begun_again_before_its_successors():
    order = KeyOrder()
    order.add(0, "k", "first")
    assert order.begin() == ["first"]
    order.add(0, "k", "again")
    order.add(1, "k", "next")
    order.settled(0)
    assert order.begin() == ["again"]
    order.settled(0)
    assert order.begin() == ["next"]

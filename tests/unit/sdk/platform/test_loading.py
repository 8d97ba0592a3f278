"""What is imported while a server loads behaves as if it had been imported otherwise."""

import dataclasses
import gc
import inspect
import sys

import pytest

from millpond._platform.loading import loading


@pytest.fixture(autouse=True)
def unfrozen(monkeypatch):
    """The objects of other tests have to stay collectable."""
    monkeypatch.setattr(gc, "freeze", lambda: None)


@pytest.mark.parametrize("slots", [False, True])
def test_dataclasses_behave_alike_at_the_first_call_and_at_later_ones(slots):
    with loading():

        @dataclasses.dataclass(frozen=True, order=True, slots=slots)
        class Place:
            topic: str
            offset: int = 0

    class Unequal(Place):
        def __eq__(self, other):
            return not super().__eq__(other)

        __hash__ = Place.__hash__

    for _ in range(2):
        assert (Unequal("a") == Unequal("a")) is False
        assert Place("a") == Place("a", 0) != Place("a", 1)
        assert Place("a") != ("a", 0)
        assert Place("a", 1) < Place("b")
        assert hash(Unequal("a")) == hash(Place("a")) == hash(("a", 0))
        assert repr(Place("a")) == f"{Place.__qualname__}(topic='a', offset=0)"
        with pytest.raises(dataclasses.FrozenInstanceError):
            Place("a").offset = 1
        with pytest.raises(dataclasses.FrozenInstanceError):
            del Place("a").offset
    assert list(inspect.signature(Place).parameters) == ["topic", "offset"]
    assert list(inspect.signature(Place.__eq__).parameters) == ["self", "other"], "no stand-in is left"


def test_a_package_is_hidden_and_a_failed_import_leaves_nothing_changed(monkeypatch):
    monkeypatch.delitem(sys.modules, "colorsys", raising=False)
    before = dict(vars(dataclasses))
    with pytest.raises(ImportError), loading(without="colorsys"):
        __import__("colorsys")
    assert gc.isenabled()
    assert vars(dataclasses) == before
    assert "colorsys" not in sys.modules


def test_a_package_that_is_in_use_is_not_hidden():
    with loading(without="pytest"):
        assert __import__("pytest") is pytest
    assert sys.modules["pytest"] is pytest

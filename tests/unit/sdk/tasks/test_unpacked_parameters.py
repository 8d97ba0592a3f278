"""The annotation of `*args` or `**kwargs` may describe all their items together."""

from datetime import date
from typing import NotRequired, ParamSpec, TypedDict, TypeVarTuple, Unpack

import pytest
import typing_extensions

from millpond.tasks import App, InvalidArguments

pytestmark = pytest.mark.usefixtures("millpond_tasks")

P = ParamSpec("P")
Ts = TypeVarTuple("Ts")
DAY = date(2026, 1, 2)


class Options(TypedDict):
    day: date
    copies: NotRequired[int]


@pytest.mark.parametrize("unpack", [Unpack, typing_extensions.Unpack])
def test_keyword_arguments_follow_their_typed_dict(unpack):
    @App("shop").task
    def send(to: str, **options: unpack[Options]) -> list:
        return [to, options]

    assert b"copies" in send.signature.schema()
    assert send.enqueue("ann", day=DAY).result() == ["ann", {"day": DAY}]
    for wrong in ({}, {"day": DAY, "copies": "many"}, {"day": DAY, "copy": 2}):
        with pytest.raises(InvalidArguments):
            send.enqueue("ann", **wrong)


@pytest.mark.parametrize(
    ("annotation", "is_checked"),
    [(Unpack[tuple[int, date]], True), (*tuple[int, date], True), (Unpack[Ts], False), (P.args, False)],
)
def test_positional_arguments_follow_their_tuple(annotation, is_checked):
    @App("shop").task
    def send(*parts: annotation, **others: P.kwargs) -> list:
        return [*parts, others]

    assert send.signature.schema()
    assert send.enqueue(1, DAY, to="ann").result() == [1, DAY, {"to": "ann"}]
    if is_checked:
        with pytest.raises(InvalidArguments):
            send.enqueue(1)

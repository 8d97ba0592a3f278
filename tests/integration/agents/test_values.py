"""The values of libraries for models are arguments and results, also of steps in a later pass."""

from collections.abc import Iterable
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from pydantic_ai.messages import (
    BinaryContent,
    ModelMessage,
    ModelRequest,
    ModelResponse,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UserPromptPart,
)

from millpond.tasks import App, InvalidArguments, JobFailed, current

PICTURE = BinaryContent(b"\xff\x00abcd", media_type="application/pdf")
MESSAGES = [
    ModelRequest([UserPromptPart(["what is this?", PICTURE])]),
    ModelResponse([TextPart("I will look"), ToolCallPart("search", {"for": "it"})]),
    ModelRequest([ToolReturnPart("search", {"hits": [1, 2]})]),
]


@dataclass
class Embedded:
    vector: np.ndarray
    score: float


@dataclass
class Approved:
    order: int


@dataclass
class Denied:
    order: int


def is_same(one, other):
    if isinstance(one, Embedded):
        return is_same(one.vector, other.vector)
    if isinstance(one, np.ndarray):
        return (one.dtype, one.shape, one.tobytes()) == (other.dtype, other.shape, other.tobytes())
    return type(one) is type(other) and one == other


def echo_of(annotation, of_step):
    """Return a task that passes its argument through a step and a sleep."""

    def fetch(value):
        return value

    def echo(value):
        fetched = current().step("fetch", fetch, value)
        current().sleep("a pause", 1)
        return fetched

    fetch.__annotations__ = {"return": of_step}
    echo.__annotations__ = {"value": annotation, "return": annotation}
    return App("values").task(echo)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[ModelMessage], MESSAGES),
        (tuple[Path, bytes], (Path("a"), b"abcd")),
        (np.ndarray, np.array([[0.1, np.nan]], np.float32)),
        (np.ndarray, np.zeros((0, 3), np.uint8)),
        (np.ndarray, np.array([7], np.int16)),
        (np.ndarray, np.array([2**63 + 1, 1], np.uint64)),
        (NDArray[np.float32], np.array([0.5, 2], np.float32)),
        (np.int64, np.int64(2**62)),
        (Embedded, Embedded(np.arange(3, dtype=np.float16), np.float32(0.5))),
    ],
)
def test_a_value_arrives_as_it_was_sent(millpond_tasks, annotation, value):
    task = echo_of(annotation, annotation)
    task.signature.schema()
    assert is_same(value, task.enqueue(value).result())


def test_a_step_keeps_an_array_without_an_annotation(millpond_tasks):
    array = np.eye(2, dtype=np.float32)
    assert is_same(array, echo_of(np.ndarray, Any).enqueue(array).result())


def test_the_annotation_converts_what_it_names(millpond_tasks):
    assert is_same(0.5, echo_of(float, float).enqueue(np.float32(0.5)).result())
    assert is_same([1, 2], echo_of(list[int], Any).enqueue(np.array([1, 2])).result())
    narrowed = echo_of(NDArray[np.float32], Any).enqueue(np.array([0.1])).result()
    assert is_same(np.array([0.1], np.float32), narrowed)


@pytest.mark.parametrize("array", [np.array([np.inf]), np.array([1j]), np.array([Decimal(1)])])
def test_an_array_that_json_cannot_hold_is_refused(millpond_tasks, array):
    with pytest.raises(InvalidArguments, match="JSON"):
        echo_of(np.ndarray, Any).enqueue(array)


@pytest.mark.parametrize(
    ("annotation", "value", "reason"),
    [
        (list[Approved | Denied], [Denied(1)], "Denied would be read as Approved"),
        (Iterable[int], (number for number in range(3)), "only once"),
        (NDArray[np.int64], np.array([1.7]), "would change"),
        (np.bool_, "false", "would change"),
        (np.ndarray, [1, "a"], "would change"),
        (np.ndarray, None, "no array"),
        (NDArray[np.float32], np.array([1e300]), "overflow"),
    ],
)
def test_a_value_that_would_arrive_changed_is_refused(millpond_tasks, annotation, value, reason):
    with pytest.raises(InvalidArguments, match=reason):
        echo_of(annotation, Any).enqueue(value)


def test_an_array_under_any_arrives_as_an_array(millpond_tasks):
    vector = echo_of(dict[str, Any], Any).enqueue({"vector": np.array([1, 2], np.int8)}).result()["vector"]
    assert (vector.dtype, vector.tolist()) == (np.int8, [1, 2])


def test_messages_without_an_annotation_stop_the_job_and_say_so(millpond_tasks):
    with pytest.raises(JobFailed, match="needs an annotation"):
        echo_of(list[ModelMessage], Any).enqueue(MESSAGES).result()

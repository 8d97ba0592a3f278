"""A model that its own library accepts is accepted, and a rejected value is shown with what would arrive."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from millpond import Json
from millpond.errors import InvalidRecord

MOMENT = datetime(2027, 1, 5, 10, 0, 0, 123456, tzinfo=UTC)
Milliseconds = Annotated[datetime, pydantic.PlainSerializer(lambda at: int(at.timestamp() * 1000))]


def through(kind, value):
    return Json(kind).decode(Json(kind).encode(value))


class Receipt(pydantic.BaseModel):
    order: int
    note: str = None
    tip: Decimal = 0


@dataclass
class Slip:
    order: int
    note: str = None


class Stub(msgspec.Struct, rename="upper"):
    order: int
    note: str = None


@pytest.mark.parametrize("kind", [Receipt, Slip, Stub])
def test_a_default_of_none_arrives_although_its_annotation_does_not_allow_it(kind):
    values = [kind(order=1), kind(order=2, note="paid")]
    assert through(list[kind], values) == values
    assert through(kind, values[0]) == values[0]
    assert b"null" not in Json(kind).encode(values[0])


def test_none_in_a_field_without_that_default_is_rejected():
    with pytest.raises(InvalidRecord):
        Json(Slip).encode(Slip(None))


class Reading(pydantic.BaseModel):
    taken: Milliseconds
    checked: list[Milliseconds] = []
    tags: dict[str, Any] = {}


class Incident(pydantic.BaseModel):
    at: datetime

    @pydantic.field_serializer("at")
    def to_the_second(self, at):
        return at.strftime("%Y-%m-%dT%H:%M:%SZ")


class Daily(pydantic.BaseModel):
    at: datetime
    extra: Any = None

    @pydantic.model_serializer(mode="wrap")
    def to_the_day(self, write):
        return write(self) | {"at": self.at.strftime("%Y-%m-%dT00:00:00Z")}


def test_a_serializer_decides_what_is_written():
    rounded, second = MOMENT.replace(microsecond=123000), MOMENT.replace(microsecond=0)
    assert through(Reading, Reading(taken=MOMENT, checked=[MOMENT])) == Reading(
        taken=rounded, checked=[rounded]
    )
    incidents = [Incident(at=MOMENT), Incident(at=MOMENT.replace(tzinfo=None))]
    assert through(list[Incident], incidents) == [Incident(at=second)] * 2
    assert through(Daily, Daily(at=MOMENT)).at == second.replace(hour=0)


class Counted(pydantic.BaseModel):
    count: Annotated[int, pydantic.PlainSerializer(lambda count: count + 1)]


@pytest.mark.parametrize(
    ("value", "path"),
    [
        (Counted(count=1), "$.count"),
        (Reading(taken=MOMENT, tags={"price": Decimal(1)}), "$.tags.price"),
        (Daily(at=MOMENT, extra=Decimal(1)), "$.extra"),
    ],
)
def test_a_serializer_excuses_neither_other_bytes_nor_a_loss_in_another_field(value, path):
    with pytest.raises(InvalidRecord) as caught:
        Json(type(value)).encode(value)
    assert f"`{path}`" in caught.value.reason


@pytest.mark.parametrize("hides", [False, True])
def test_an_error_shows_both_values_unless_the_model_hides_them(hides):
    cents = Annotated[int, pydantic.AfterValidator(lambda euros: euros * 3)]
    price = pydantic.create_model("Price", __config__={"hide_input_in_errors": hides}, cents=(cents, ...))
    with pytest.raises(InvalidRecord) as caught:
        Json(price).encode(price(cents=37))
    assert ["111" in caught.value.reason, "333" in caught.value.reason] == [not hides] * 2


class Text(TypedDict):
    type: Literal["text"]
    text: str


class FromSystem(TypedDict):
    role: Literal["system"]
    content: str | Iterable[Text]


class FromUser(TypedDict):
    role: Literal["user"]
    content: str | Iterable[Text]


class Chat(pydantic.BaseModel):
    messages: list[FromSystem | FromUser]


MESSAGES = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": [Text(type="text", text="Hi")]},
]


def test_an_iterable_is_a_list():
    assert through(list[FromSystem | FromUser], MESSAGES) == MESSAGES
    with pytest.raises(InvalidRecord):
        Json(list[FromSystem | FromUser]).encode([MESSAGES[0] | {"nmae": "Ann"}])


def test_a_model_with_an_iterable_can_be_sent_twice():
    chat = Chat(messages=MESSAGES)
    assert [through(Chat, chat).messages for _ in range(2)] == [MESSAGES] * 2

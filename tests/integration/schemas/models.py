"""Models and a handler that the processes of a pool can import."""

from dataclasses import dataclass

import msgspec
import pydantic


@dataclass(frozen=True)
class Item:
    name: str


class Order(pydantic.BaseModel):
    item: str
    count: int


class Price(msgspec.Struct):
    cents: int


def price_of(message):
    return Price(250 * message.value.count)

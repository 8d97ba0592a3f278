"""Which fields an update of a table's value carries along."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
from pydantic import BaseModel, model_validator

from millpond._core.tables.stored_values import replacing, value_of, value_serdes
from millpond._serde.serdes import SerdeContext
from millpond.errors import InvalidRecord

CONTEXT = SerdeContext("carts", "value")


@dataclass
class Item:
    count: int


@dataclass
class Cart:
    items: list[Item] = field(default_factory=list)
    named: dict[str, Item] = field(default_factory=dict)


def updated(kind, stored: bytes, value, deserializer=None) -> bytes:
    serde, _ = value_serdes(kind, deserializer or kind)
    value_of(held := serde.decode(stored, CONTEXT))
    return serde.encode(replacing(held, value), CONTEXT)


def test_unknown_fields_keep_their_text_and_go_with_their_object() -> None:
    stored = b'{"items":[],"named":{"a":{"count":1,"tax":0.10000000000000000001},"b":{"count":1,"tax":2}}}'
    written = updated(Cart, stored, Cart(named={"a": Item(2)}))
    assert written == b'{"items":[],"named":{"a":{"count":2,"tax":0.10000000000000000001}}}'


@pytest.mark.parametrize(
    ("counts", "items"),
    [
        ([2, 1, 3], b'{"count":2,"tax":8},{"count":1,"tax":7},{"count":3}'),
        ([2], b'{"count":2,"tax":8}'),
        ([2, 5], None),
    ],
)
def test_items_may_be_moved_added_and_removed_but_not_replaced(counts, items) -> None:
    stored, cart = b'{"items":[{"count":1,"tax":7},{"count":2,"tax":8}]}', Cart([*map(Item, counts)])
    if items is None:
        with pytest.raises(InvalidRecord):
            updated(Cart, stored, cart)
    else:
        assert updated(Cart, stored, cart) == b'{"items":[%s],"named":{}}' % items


def test_a_former_name_that_a_validator_converts_does_not_undo_the_update() -> None:
    class Stock(BaseModel):
        count: int

        @model_validator(mode="before")
        @classmethod
        def migrate(cls, data):
            return {"count": data["amount"]} if "amount" in data else data

    assert updated(Stock, b'{"amount":1}', Stock(count=2)) == b'{"count":2}'


def test_a_binary_value_of_a_later_schema_is_not_shortened() -> None:
    def write(number: int) -> bytes:
        return bytes([0, 0, 0, 0, 2, number])

    def read(data: bytes) -> int:
        return data[5]

    assert updated(write, bytes([0, 0, 0, 0, 1, 7]), 8, read) == write(8)
    with pytest.raises(InvalidRecord):
        updated(write, bytes([0, 0, 0, 0, 3, 7, 1]), 8, read)

"""Plain readers take the JSON behind the prefix of a registered schema."""

from dataclasses import dataclass

import pydantic
import pytest

from millpond._serde.serdes import SerdeContext, decode_with
from millpond.wire.schemas.framing import framed


@dataclass
class Order:
    id: int


class Refund(pydantic.BaseModel):
    cents: int


def read(kind, data):
    return decode_with(kind, "value_deserializer")(data, SerdeContext("t", "value"))


@pytest.mark.parametrize("schema_id", [1, ord("@"), ord(",")])
@pytest.mark.parametrize(
    ("kind", "data"),
    [
        (Order, b'{"id":7}'),
        (Refund, b'{"cents":7}'),
        (Order | Refund, b'{"cents":7}'),
        (Order | Refund, b'{"@type":"Order","id":7}'),
        (list[Order], b'[{"id":7}]'),
        (dict, b"{}"),
    ],
)
def test_a_record_is_the_same_with_and_without_the_prefix(kind, data, schema_id):
    assert read(kind, framed(schema_id, data)) == read(kind, data)


@pytest.mark.parametrize("kind", [Order, Order | Refund, int | str])
def test_avro_is_not_taken_for_json(kind):
    with pytest.raises(ValueError, match="Avro"):
        read(kind, framed(1, b"2"))  # the number 25

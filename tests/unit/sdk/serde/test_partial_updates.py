"""A model without required fields keeps its unset fields through a record."""

import json
from dataclasses import dataclass

import pytest

from millpond import Json, JsonUnion
from millpond._serde.serdes import SerdeContext

pydantic = pytest.importorskip("pydantic")
VALUE, KEY = SerdeContext("t", "value"), SerdeContext("t", "key")


class Address(pydantic.BaseModel):
    street: str | None = None
    zip_code: str | None = pydantic.Field(None, alias="zipCode")


class Update(pydantic.BaseModel):
    phone: str | None = None
    address: Address | None = None


class Changed(pydantic.BaseModel):
    customer: int
    note: str | None = None
    updates: dict[str, list[Update]] = pydantic.Field(default_factory=dict)


@dataclass
class Envelope:
    update: Update


UPDATES = [Update(), Update(phone="2"), Update(address=None), Update(address=Address(street="Mill Lane"))]


@pytest.mark.parametrize("update", UPDATES)
def test_a_reader_gets_the_same_unset_fields(update):
    def read(serde, value):
        return serde.decode(serde.encode(value, VALUE), VALUE)

    arrived = [
        read(Json(Update), update),
        read(JsonUnion(Update | Changed), update),
        read(Json(list[Update]), [update])[0],
        read(Json(Envelope), Envelope(update)).update,
        read(Json(Changed), Changed(customer=1, updates={"a": [update]})).updates["a"][0],
    ]
    assert [it.model_dump(exclude_unset=True) for it in arrived] == [
        update.model_dump(exclude_unset=True)
    ] * 5


def test_a_model_with_a_required_field_and_a_key_have_all_their_fields():
    assert json.loads(Json(Changed).encode(Changed(customer=1), VALUE)).keys() == Changed.model_fields.keys()
    assert Json(Update).encode(Update(), KEY) == Json(Update).encode(Update(phone=None), KEY)


class SupplierUpdate(pydantic.BaseModel):
    phone: str | None = None
    vat: str | None = None
    iban: str | None = None


@pytest.mark.parametrize("update", [Update(phone="2"), SupplierUpdate(phone="2"), SupplierUpdate(vat="1")])
def test_a_member_of_a_union_without_tags_keeps_its_class(update):
    serde = Json(list[Update | SupplierUpdate])
    assert serde.decode(serde.encode([update], VALUE), VALUE) == [update]

"""A value is read as the class and with the contents that it was sent with, or the program is told."""

from __future__ import annotations

import math
import pickle
import warnings
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from millpond import Json, JsonUnion, Plain, SerdeContext, SerializationWarning
from millpond._core import serde_warnings
from millpond._core.serdes import decode_with, encode_with, table_key_deserializer
from millpond.errors import InvalidRecord

KEY, VALUE = SerdeContext("t", "key"), SerdeContext("t", "value")
T = TypeVar("T")


@pytest.fixture(autouse=True)
def no_earlier_warnings(monkeypatch):
    monkeypatch.setattr(serde_warnings, "_warned", set())


def warnings_of(call):
    """Call a function twice, and return its result and the number of warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        call()
        result = call()
    assert {each.category for each in caught} <= {SerializationWarning}
    return result, len(caught)


@dataclass(frozen=True)
class Paid:
    id: int
    cents: int


@dataclass(frozen=True)
class Refunded:
    id: int
    cents: int


@dataclass(frozen=True)
class PaidByCard(Paid):
    pass


@dataclass(frozen=True)
class Shipped:
    id: int


class Strict(pydantic.BaseModel, extra="forbid"):
    id: int


class Linked(msgspec.Struct):
    kind: str = msgspec.field(name="@type")


def tagged(name, fields='"id":7,"cents":5'):
    return f'{{"@type":"{name}",{fields}}}'.encode()


# --- tags ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reader", [Paid, Paid | None, Json(Paid), Json(Paid | Shipped), Annotated[Paid, ""]])
@pytest.mark.parametrize("data", [tagged("Refunded"), b'{"id": 7, "cents": 5, "@type": "Refunded"}'])
def test_a_record_of_another_class_is_invalid(reader, data):
    with pytest.raises(ValueError, match="Refunded"):
        decode_with(reader, "v")(data, VALUE)


@pytest.mark.parametrize(
    ("reader", "data", "value"),
    [
        (Paid, tagged("Paid"), Paid(7, 5)),
        (Paid, tagged("PaidByCard"), Paid(7, 5)),
        (Paid, tagged("https://schema.example/Payment"), Paid(7, 5)),
        (Paid, b'{"id":7,"cents":5,"of":{"@type":"Order"}}', Paid(7, 5)),
        (Strict, tagged("Strict", '"id":7'), Strict(id=7)),
        (Linked, tagged("Person"), Linked("Person")),
        (Json(Paid | Refunded), tagged("Refunded"), Refunded(7, 5)),
        (pickle.loads(pickle.dumps(Json(Paid, ignore_tags=True))), tagged("Refunded"), Paid(7, 5)),
        (dict, tagged("Refunded"), {"@type": "Refunded", "id": 7, "cents": 5}),
    ],
)
def test_a_tag_that_does_not_contradict_the_class_is_accepted(reader, data, value):
    assert decode_with(reader, "v")(data, VALUE) == value


def test_a_class_with_only_some_of_the_fields_gets_one_warning():
    assert warnings_of(lambda: Json(Shipped).decode(tagged("Paid"))) == (Shipped(7), 1)


@pytest.mark.parametrize("tag", ["paidByCard", "paid_by_card", "PAID-BY-CARD"])
@pytest.mark.parametrize("reader", [PaidByCard, Refunded | PaidByCard, Json(Refunded | PaidByCard)])
def test_a_tag_matches_without_case_and_separators(reader, tag):
    assert decode_with(reader, "v")(tagged(tag), VALUE) == PaidByCard(7, 5)


@pytest.mark.parametrize("make", [Json, JsonUnion])
def test_an_exact_name_wins_and_an_ambiguous_one_is_invalid(make):
    kinds = [make_dataclass(name, [("id", int)]) for name in ("SetUp", "Setup")]
    reader = make(kinds[0] | kinds[1])
    assert [type(reader.decode(tagged(kind.__name__))) for kind in kinds] == kinds
    with pytest.raises(ValueError, match="set_up"):
        reader.decode(tagged("set_up"))


def pydantic_model(name, fields):
    return pydantic.create_model(name, **{key: (kind, *(rest or [...])) for key, kind, *rest in fields})


@pytest.mark.parametrize("make", [make_dataclass, msgspec.defstruct, pydantic_model])
def test_a_wide_class_gets_one_warning_unless_the_record_has_exactly_its_fields(make):
    fields = [("id", int), ("cents", int | None, None), ("city", str | None, None)]
    wide, half = make("Wide", fields), make("Half", fields[:2])
    assert warnings_of(lambda: Json(wide).decode(tagged("Paid"))) == (wide(id=7, cents=5), 1)
    for kind, data in (wide, tagged("Paid", '"id":7,"cents":5,"city":""')), (half, tagged("Paid", '"id":7')):
        with pytest.raises(ValueError, match="Paid"):
            Json(kind).decode(data)


@pytest.mark.parametrize(
    "make",
    [
        lambda name: make_dataclass("Box", [(name, int, 0)]),
        lambda name: msgspec.defstruct("Box", [(name, int, 0)]),
        lambda name: msgspec.defstruct("Box", [("size", int, 0)], rename={"size": name}),
        lambda name: TypedDict("Box", {name: int}, total=False),
    ],
)
def test_a_field_whose_name_is_not_ascii_is_read_before_any_value_is_written(make):
    name = f"größe_{uuid4().hex}"  # a new string, which nothing has encoded
    (box,) = Json(list[make(name)]).decode(f'[{{"{name}":3}}]'.encode())
    assert list(msgspec.to_builtins(box).values()) == [3]


def test_the_program_names_the_class_of_untagged_records():
    old = Json(Paid).encode(Paid(7, 5))
    with pytest.raises(ValueError, match="untagged="):
        decode_with(Paid | Refunded, "v")(old, VALUE)
    events = pickle.loads(pickle.dumps(JsonUnion(Paid | Refunded, untagged=Paid)))
    new = encode_with(Paid | Refunded, "v")(Refunded(7, 5), VALUE)
    assert [events.decode(old), events.decode(new)] == [Paid(7, 5), Refunded(7, 5)]
    for union, untagged in (Paid | Refunded, Shipped), (Paid, None), (Paid | int, None):
        with pytest.raises(TypeError):
            JsonUnion(union, untagged=untagged)


# --- unions -------------------------------------------------------------------------------------------


class Envelope(pydantic.BaseModel):
    event: Paid | Refunded | Shipped | None = None
    events: frozenset[Paid | Refunded] = frozenset()
    by_id: dict[UUID, Paid | PaidByCard] = {}


@dataclass
class Batch:
    envelopes: list[Envelope]


@pytest.mark.parametrize(
    ("reader", "template"),
    [
        (Paid | Shipped, "%s"),
        (Json(Paid | Shipped), "%s"),
        (list[Paid | Shipped], "[%s]"),
        (Envelope, '{"event":%s}'),
        (Batch, '{"envelopes":[{"event":%s}]}'),
    ],
)
def test_untagged_json_does_not_match_a_member_by_dropping_the_field_of_another(reader, template):
    decode = decode_with(reader, "v")
    assert "Shipped(id=7)" in repr(decode((template % '{"id":7,"note":"new"}').encode(), VALUE))
    with pytest.raises(ValueError, match="cents"):
        decode((template % '{"id":7,"cents":null}').encode(), VALUE)


class Card(pydantic.BaseModel):
    kind: Literal["card"] = "card"


@dataclass
class Cash:
    kind: Literal["cash"]


class Transfer(pydantic.BaseModel):
    kind: Literal["transfer"] = "transfer"
    fee: int


class Payment(pydantic.BaseModel):
    method: Card | Cash | Transfer


@pytest.mark.parametrize(("reader", "template"), [(Card | Cash | Transfer, "%s"), (Payment, '{"method":%s}')])
def test_a_literal_field_in_the_record_rules_out_the_other_members(reader, template):
    decode = decode_with(reader, "v")
    for value in Card(), Cash("cash"):
        read = decode((template % f'{{"kind":"{value.kind}","fee":1}}').encode(), VALUE)
        assert getattr(read, "method", read) == value
    with pytest.raises(ValueError, match="fee"):  # a default is no evidence
        decode((template % '{"fee":null}').encode(), VALUE)


@pytest.mark.parametrize(
    "fields",
    [{"event": Refunded(7, 5)}, {"events": {Refunded(7, 5)}}, {"by_id": {UUID(int=1): PaidByCard(7, 5)}}],
)
def test_a_nested_union_that_would_lose_its_class_is_rejected_when_sent(fields):
    for value in Envelope(**fields), Batch([Envelope(**fields)]):
        with pytest.raises(InvalidRecord):
            Json(type(value)).encode(value)
    kept = Batch([Envelope(event=Shipped(7), events={Paid(7, 5)})])
    assert Json(Batch).decode(Json(Batch).encode(kept)) == kept


# --- values that change -------------------------------------------------------------------------------


class Price(pydantic.BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]


@dataclass
class Totals:
    amounts: list[float]
    extra: dict[str, Any] = field(default_factory=dict)


@pytest.mark.parametrize(
    ("kind", "value", "count"),
    [
        (Price, Price(cents=5), 1),
        (list[Price], [Price(cents=5)], 1),
        (Totals, Totals([], {"tax": Decimal(1)}), 1),
        (Shipped, Paid(7, 5), 1),
        (Paid, Refunded(7, 5), 1),
        (Decimal, Decimal("NaN"), 0),
        (Price, Price(cents=0), 0),
        (Totals, Totals((1, 2.5), {"pair": (1, 2)}), 0),
        (Totals, {"amounts": [1]}, 0),
    ],
)
def test_a_value_that_would_come_back_changed_gets_one_warning(kind, value, count):
    assert warnings_of(lambda: Json(kind).encode(value))[1] == count


def test_nan_in_a_dataclass_is_named():
    with pytest.raises(InvalidRecord, match=r"nan.*\$\.amounts\.0"):
        Json(Totals).encode(Totals([math.nan]))


# --- records from before a field that needs Pydantic --------------------------------------------------


@dataclass
class Hop:
    address: IPv4Address | None = None


@dataclass
class Packet:
    body: bytes
    hops: list[Hop]
    reply: Packet | None = None


@dataclass
class Renamed:
    body: bytes
    address: Annotated[IPv4Address | None, pydantic.Field(alias="ip")] = None


@dataclass
class Page(Generic[T]):
    cursor: bytes
    items: list[T]


class Row(NamedTuple):
    body: bytes
    address: IPv4Address | None = None


BINARY = b"i\xb7\x1d"  # "abcd" in Base64


@pytest.mark.parametrize(
    ("kind", "data", "value", "count"),
    [
        (Packet, b'{"body":"abcd","hops":[{}]}', Packet(BINARY, [Hop()]), 0),
        (Packet, b'{"body":"abcd","hops":[{"address":null}]}', Packet(b"abcd", [Hop()]), 0),
        (Packet, b'{"body":"not Base64","hops":[{}]}', Packet(b"not Base64", [Hop()]), 0),
        (Packet, b'{"body":"","hops":[],"reply":{"body":"abcd","hops":[{}]}}', None, 0),
        (Page[Hop], b'{"cursor":"abcd","items":[{}]}', Page(BINARY, [Hop()]), 0),
        (Row, b'["abcd"]', Row(BINARY), 0),
        (Row, b'["abcd",null]', Row(b"abcd"), 0),
        (Renamed, b'{"body":"abcd","ip":null}', Renamed(b"abcd"), 0),
        # Either library may have written these, so they keep the meaning that they had for this class.
        (Packet, b'{"body":"abcd","hops":[]}', Packet(b"abcd", []), 1),
        (Renamed, b'{"body":"abcd"}', Renamed(b"abcd"), 1),
    ],
)
def test_the_fields_of_a_record_show_which_library_wrote_it(kind, data, value, count):
    value = value or Packet(b"", [], Packet(BINARY, [Hop()]))
    assert warnings_of(lambda: Json(kind).decode(data)) == (value, count)


@dataclass
class Sender:
    name: Annotated[str, pydantic.Field(alias="fullName")] = ""


@dataclass
class Mail:
    body: bytes
    sender: Sender
    address: Annotated[IPv4Address | None, pydantic.Field(validation_alias=pydantic.AliasChoices("ip"))] = (
        None
    )


@pytest.mark.parametrize(
    ("fields", "value"),
    [
        ('"sender":{"fullName":"Ann"}', Mail(b"abcd", Sender("Ann"))),
        ('"sender":{},"ip":"127.0.0.1"', Mail(b"abcd", Sender(), IPv4Address("127.0.0.1"))),
        ('"sender":{"name":"fullName"},"removed":1', Mail(BINARY, Sender("fullName"))),
    ],
)
def test_a_record_that_uses_an_alias_was_not_written_by_msgspec(fields, value):
    assert Json(Mail).decode(f'{{"body":"abcd",{fields}}}'.encode()) == value


@dataclass
class Upload:
    body: bytes
    size: Annotated[int, pydantic.Field(gt=0)]
    owner: Annotated[str, pydantic.AfterValidator(str.lower)] | None
    address: IPv4Address | None = None


def test_validators_still_apply_to_a_record_without_the_forcing_field():
    assert Json(Upload).decode(b'{"body":"abcd","size":1,"owner":"ANN"}') == Upload(BINARY, 1, "ann")
    with pytest.raises(ValueError, match="size"):
        Json(Upload).decode(b'{"body":"abcd","size":-5,"owner":null}')


# --- keys ---------------------------------------------------------------------------------------------

Color = Enum("Color", {"RED": "röd", "ONE": "1"})
Level = Enum("Level", {"LOW": 1})
ORDER = UUID(int=5)
KEYS = [(ORDER, str(ORDER)), (Color.RED, "röd"), (Color.ONE, "1"), (date(2026, 1, 2), "2026-01-02")]


@pytest.mark.parametrize(("key", "text"), KEYS)
def test_a_key_keeps_its_quotes_with_one_warning_and_readers_accept_both_forms(key, text):
    kind, plain, quoted = type(key), text.encode(), f'"{text}"'.encode()
    assert encode_with(Plain(kind), "k")(key, KEY) == plain
    assert encode_with(Json(kind), "k")(key, KEY) == encode_with(kind, "v")(key, VALUE) == quoted
    assert warnings_of(lambda: encode_with(kind, "k")(key, KEY)) == (quoted, 1)
    for reader in kind, kind | None, Plain(kind):
        assert [decode_with(reader, "k")(data, KEY) for data in (plain, quoted)] == [key, key]
        with pytest.raises(ValueError, match=r"."):
            decode_with(reader, "k")(b"other", KEY)


def test_a_key_without_quotes_has_one_form():
    assert encode_with(Level, "k")(Level.LOW, KEY) == Plain(Level).encode(Level.LOW) == b"1"
    assert Plain(Level).decode(b"1") is Level.LOW
    with pytest.raises(TypeError):
        Plain(Paid)


def test_a_table_reads_only_the_form_that_it_writes():
    forms = [f'"{ORDER}"'.encode(), str(ORDER).encode(), ORDER.hex.encode()]
    for serde, own in (UUID, forms[0]), (Plain(UUID), forms[1]):
        decode = decode_with(table_key_deserializer(serde, serde), "k")
        assert decode(own, KEY) == ORDER
        for other in set(forms) - {own}:
            with pytest.raises(ValueError, match=r"."):
                decode(other, KEY)
    for pair in (UUID, Plain(UUID)), (Plain(UUID), UUID), (Json(UUID), Plain(UUID)):
        with pytest.raises(TypeError):
            table_key_deserializer(*pair)

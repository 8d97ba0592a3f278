"""A value is read as the class and with the contents that it was sent with, or the call raises."""

from __future__ import annotations

import math
import pickle
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum, StrEnum
from functools import cached_property
from ipaddress import IPv4Address
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from millpond import Json, JsonUnion, Plain, SerdeContext
from millpond._serde.serdes import decode_with, encode_with, table_key_deserializer
from millpond.errors import InvalidRecord

KEY, VALUE = SerdeContext("t", "key"), SerdeContext("t", "value")
T = TypeVar("T")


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


def test_a_class_with_only_some_of_the_fields_reads_other_classes_only_on_request():
    with pytest.raises(ValueError, match="ignore_tags"):
        Json(Shipped).decode(tagged("Paid"))
    assert Json(Shipped, ignore_tags=True).decode(tagged("Paid")) == Shipped(7)


class Settled(pydantic.BaseModel, extra="forbid"):
    __aliases__ = ("Cleared",)
    id: int
    cents: int


@pytest.mark.parametrize("reader", [Settled, Settled | Shipped, Json(Shipped | Settled)])
def test_a_renamed_class_reads_the_records_with_its_alias(reader):
    assert decode_with(reader, "v")(tagged("Cleared"), VALUE) == Settled(id=7, cents=5)
    with pytest.raises(ValueError, match="Refunded"):
        decode_with(reader, "v")(tagged("Refunded"), VALUE)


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
def test_a_class_with_the_fields_of_all_events_reads_them_only_on_request(make):
    wide = make("Wide", [("id", int), ("cents", int | None, None), ("city", str | None, None)])
    with pytest.raises(ValueError, match="Paid"):
        Json(wide).decode(tagged("Paid"))
    assert Json(wide, ignore_tags=True).decode(tagged("Paid")) == wide(id=7, cents=5)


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


class Entity(Price):
    def __eq__(self, other):
        return isinstance(other, Entity)

    __hash__ = None


@dataclass
class Queued:
    weight: int = field(compare=False)

    def __post_init__(self):
        self.weight *= 2


@dataclass(frozen=True)
class PaidWithNote(Paid):
    note: str | None = None


Size = Enum("Size", {"BIG": "big"})
Tone = StrEnum("Tone", ["LOW"])
Point, Extent = (NamedTuple(name, [("x", int)]) for name in ("Point", "Extent"))


class Account(pydantic.BaseModel):
    balance: Decimal = 0
    rate: Decimal = 0.1
    tone: Tone = "low"
    host: IPv4Address = "127.0.0.1"
    paid: Paid | None = None
    codes: list[int] = ()
    scratch: int = pydantic.Field(0, exclude=True)
    id: UUID = pydantic.Field(default_factory=uuid4)
    _session: object = pydantic.PrivateAttr(default_factory=object)

    @pydantic.computed_field
    def label(self) -> str:
        return str(uuid4())


class Savings(Account):
    @cached_property
    def interest(self):
        return self.balance * 2


def savings():
    value = Savings(scratch=3)
    assert value.interest == 0
    return value


def model_with(kind, default=..., **config):
    return pydantic.create_model("Holder", __config__=config, x=(kind, default))


def holding(kind, value):
    holder = make_dataclass("Holder", [("x", kind)])
    return holder, holder(value)


def by_default(kind, default, **config):
    holder = model_with(kind, default, **config)
    return holder, holder()


DOUBLED = Annotated[int, pydantic.AfterValidator(lambda number: number * 2)]


@pytest.mark.parametrize(
    ("kind", "value", "path"),
    [
        (Price, Price(cents=5), "$.cents"),
        (list[Price], [Price(cents=0), Price(cents=5)], "$.1.cents"),
        (list[Entity], [Entity(cents=5)], "$.0.cents"),
        (Queued, Queued(1), "$.weight"),
        (Totals, Totals([], {"tax": Decimal(1)}), "$.extra.tax"),
        (Totals, Totals([], {"size": Size.BIG}), "$.extra.size"),
        (Totals, Totals([], {"paid": Paid(7, 5)}), "$.extra.paid"),
        (Totals, Totals([], {"by_id": {1: "a"}}), "$.extra.by_id.1"),
        (Totals, Totals([2**60 + 1]), "$.amounts.0"),
        (Totals, {"amounts": [], "extr": {}}, "$.extr"),
        (list[Paid], [{"id": 7, "cents": 5, "cent": None}], "$.0.cent"),
        (TypedDict("Box", {"size": int}, total=False), {"sise": 1}, "$.sise"),
        (Shipped, Paid(7, 5), "$"),
        (Paid, Refunded(7, 5), "$"),
        (Point, Extent(1), "$"),
        (Paid, PaidWithNote(7, 5, "late"), "$.note"),
        (Account, Account().model_copy(update={"paid": Refunded(7, 5)}), "$.paid"),
        (Account, Account().model_copy(update={"codes": iter([1])}), "$.codes"),
        (*holding(bytes, "abcd"), "$.x"),
        (*holding(str, b"abcd"), "$.x"),
        (*by_default(DOUBLED, 1), "$.x"),
        (*by_default(set[DOUBLED], {1}), "$.x.0"),
        (*by_default(Annotated[Decimal, pydantic.AfterValidator(lambda euros: euros * 100)], 1), "$.x"),
    ],
)
def test_a_value_that_would_arrive_changed_is_rejected_every_time(kind, value, path):
    converter = Json(kind)
    for _ in range(2):
        with pytest.raises(InvalidRecord) as caught:
            converter.encode(value)
        assert f"`{path}`" in caught.value.reason


def test_a_secret_default_is_not_sent_as_asterisks():
    kind, value = by_default(pydantic.SecretStr, "open sesame")
    with pytest.raises(InvalidRecord):
        Json(kind).encode(value)


@dataclass
class Route:
    via: IPv4Address | None = None
    tries: int = pydantic.Field(0, exclude=True)


REPEATED_HOUR = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("kind", "value", "read"),
    [
        (Price, Price(cents=0), Price(cents=0)),
        (Totals, Totals((1, 2.5), {"pair": (1, 2)}), Totals([1.0, 2.5], {"pair": [1, 2]})),
        (Totals, Totals([], {"tone": Tone.LOW, "set": {1}}), Totals([], {"tone": "low", "set": [1]})),
        (Totals, {"amounts": [1]}, Totals([1.0])),
        (list[Decimal], [1e-7, 1e23], [Decimal("1e-7"), Decimal("1e23")]),
        (Route, Route(tries=3), Route(tries=0)),
        (Paid, PaidByCard(7, 5), Paid(7, 5)),
        (Paid, PaidWithNote(7, 5), Paid(7, 5)),
        (list[datetime], [REPEATED_HOUR], [datetime(2026, 10, 25, 1, 30, tzinfo=UTC)]),
        (dict[UUID, Size], {str(UUID(int=1)): "big"}, {UUID(int=1): Size.BIG}),
        (set[UUID], [str(UUID(int=1)), UUID(int=2)], {UUID(int=1), UUID(int=2)}),
        (dict, {1: Decimal("1.5"), "on": [date(2026, 1, 2)]}, {"1": "1.5", "on": ["2026-01-02"]}),
        (list[dict[str, Any]], [{"paid": Paid(7, 5)}], [{"paid": {"id": 7, "cents": 5}}]),
    ],
)
def test_a_conversion_that_loses_nothing_is_accepted(kind, value, read):
    assert Json(kind).decode(Json(kind).encode(value)) == read


def test_a_decimal_that_is_not_a_number_is_accepted():
    assert Json(Decimal).decode(Json(Decimal).encode(Decimal("NaN"))).is_nan()


@pytest.mark.parametrize("value", [Account(), savings()])
def test_a_model_may_keep_defaults_of_other_types_and_have_fields_that_are_not_sent(value):
    (nested,) = Json(list[Account]).decode(Json(list[Account]).encode([value]))
    for read in nested, Json(Account).decode(Json(Account).encode(value)):
        assert (read.balance, read.rate, read.id) == (Decimal(0), Decimal("0.1"), value.id)
        assert (read.tone, read.host, read.codes) == (Tone.LOW, IPv4Address("127.0.0.1"), [])


def test_an_enum_default_is_accepted_in_a_model_that_keeps_enum_values():
    kind, value = by_default(Size, Size.BIG, use_enum_values=True)
    assert Json(kind).decode(Json(kind).encode(value)).x == "big"


EXACT = "0.12345678901234567891"


@pytest.mark.parametrize(
    "number", [EXACT, "-9007199254740993.0", "12345678901234567891e-18", "9" * 30, "0.1"]
)
@pytest.mark.parametrize(
    ("kind", "template", "pick"),
    [
        (model_with(Decimal, strict=True), '{"x": %s}', lambda read: read.x),
        (Decimal | IPv4Address, "%s", lambda read: read),
        (model_with(Decimal | None, pydantic.Field(alias="X")), '{"X" :\n%s}', lambda read: read.x),
        (model_with(set[Decimal] | None), '{"x":[%s]}', lambda read: min(read.x)),
        (model_with(dict[int, Decimal]), '{"x":{"1":%s}}', lambda read: read.x[1]),
        (list[model_with(Decimal)], '[{"x":%s}]', lambda read: read[0].x),
        (model_with(Decimal) | Shipped, '{"@type":"Holder","x":%s}', lambda read: read.x),
        (tuple[Decimal, IPv4Address], '[%s,"127.0.0.1"]', lambda read: read[0]),
        (
            model_with(Decimal, pydantic.Field(validation_alias=pydantic.AliasPath("a", 0))),
            '{"a":[%s]}',
            lambda read: read.x,
        ),
    ],
)
def test_a_json_number_keeps_its_digits_in_a_decimal(kind, template, pick, number):
    assert pick(decode_with(kind, "v")((template % number).encode(), VALUE)) == Decimal(number)


def test_the_other_fields_of_a_model_with_a_decimal_stay_floats():
    kind = pydantic.create_model(
        "Mixed", a=(Decimal, ...), b=(Any, ...), c=(float, pydantic.Field(strict=True))
    )
    read = Json(kind).decode(f'{{"a":{EXACT},"b":[{EXACT}],"c":{EXACT}}}'.encode())
    assert Json(kind).decode(f'{{"a":{EXACT},"b":0,"c":0.5}}').a == read.a  # a string works too
    assert (read.a, read.b, read.c) == (Decimal(EXACT), [float(EXACT)], float(EXACT))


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
    ("kind", "data", "value"),
    [
        (
            Packet,
            b'{"body":"abcd","hops":[{}]}',
            Packet(BINARY, [Hop()]),
        ),
        (
            Packet,
            b'{"body":"abcd","hops":[{"address":null}]}',
            Packet(b"abcd", [Hop()]),
        ),
        (
            Packet,
            b'{"body":"not Base64","hops":[{}]}',
            Packet(b"not Base64", [Hop()]),
        ),
        (Packet, b'{"body":"","hops":[],"reply":{"body":"abcd","hops":[{}]}}', None),
        (
            Page[Hop],
            b'{"cursor":"abcd","items":[{}]}',
            Page(BINARY, [Hop()]),
        ),
        (
            Row,
            b'["abcd"]',
            Row(BINARY),
        ),
        (
            Row,
            b'["abcd",null]',
            Row(b"abcd"),
        ),
        (Renamed, b'{"body":"abcd","ip":null}', Renamed(b"abcd")),
    ],
)
def test_the_fields_of_a_record_show_which_library_wrote_it(kind, data, value):
    value = value or Packet(b"", [], Packet(BINARY, [Hop()]))
    assert Json(kind).decode(data) == value


def test_bytes_that_either_library_may_have_written_are_rejected_until_the_class_chooses():
    data = b'{"body":"abcd","hops":[]}'
    with pytest.raises(ValueError, match="Base64Bytes"):
        Json(Packet).decode(data)
    with pytest.raises(InvalidRecord, match="Base64Bytes"):
        Json(Packet).encode(Packet(b"abcd", []))
    binary = make_dataclass("Packet", [("body", pydantic.Base64Bytes), ("hops", list[Hop])])
    text = pydantic.dataclasses.dataclass(make_dataclass("Packet", [("body", bytes), ("hops", list[Hop])]))
    for kind, body in (binary, BINARY), (text, b"abcd"):
        assert Json(kind).decode(data).body == body
        assert Json(kind).decode(Json(kind).encode(Json(kind).decode(data))).body == body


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
def test_a_key_type_must_choose_its_form_and_readers_accept_both_forms(key, text):
    kind, plain, quoted = type(key), text.encode(), f'"{text}"'.encode()
    assert encode_with(Plain(kind), "k")(key, KEY) == plain
    assert encode_with(Json(kind), "k")(key, KEY) == encode_with(kind, "v")(key, VALUE) == quoted
    for bare in kind, kind | None, Annotated[kind, ""]:
        with pytest.raises(TypeError, match="Plain"):
            encode_with(bare, "key_serializer")
    for reader in kind, kind | None, Plain(kind):
        assert [decode_with(reader, "k")(data, KEY) for data in (plain, quoted)] == [key, key]
        with pytest.raises(ValueError, match=r"."):
            decode_with(reader, "k")(b"other", KEY)


@pytest.mark.parametrize("kind", [Decimal, Literal["eu", "us"], int | str, pydantic.RootModel[UUID]])
def test_any_key_type_that_may_be_quoted_is_rejected(kind):
    with pytest.raises(TypeError, match="Json"):
        encode_with(kind, "key_serializer")


def test_a_key_without_quotes_has_one_form():
    assert encode_with(Level, "key_serializer")(Level.LOW, KEY) == Plain(Level).encode(Level.LOW) == b"1"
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


def test_a_validator_may_remove_duplicates_with_a_set():
    unique = Annotated[list[int], pydantic.AfterValidator(lambda items: list(set(items)))]
    model = pydantic.create_model("Post", tags=(unique, ...))
    post = model(tags=[7, 15])  # they collide, so each pass through a set swaps them
    assert sorted(Json(model).decode(Json(model).encode(post)).tags) == [7, 15]


def test_a_model_that_stores_enum_values_may_have_members_in_its_defaults():
    level = Enum("Level", ["LOW", "HIGH"])

    class Alarm(pydantic.BaseModel, use_enum_values=True):
        levels: list[level] = [level.LOW]
        by_room: dict[str, level] = {"hall": level.HIGH}

    assert Json(Alarm).decode(Json(Alarm).encode(Alarm())) == Alarm(levels=[1], by_room={"hall": 2})

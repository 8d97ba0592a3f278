"""A reader of a union gets exactly the value that a reader of one class gets, wherever the tag is."""

from __future__ import annotations

from dataclasses import make_dataclass
from decimal import Decimal
from random import Random
from typing import Any

import msgspec
import pydantic
import pytest

from millpond import Json, JsonUnion
from tests.support.seeds import seeds

pytestmark = pytest.mark.search

TEXTS = {
    Decimal: ["0.10", "98765432109876543210.0123456789", "1E+3", '"2.50"'],
    float: ["0.1", "-0.0", "5", "1e-320", "1e999"],
    int: ["0", "-9007199254740993", "1e2", '"wrong"'],
    str: ['"a,b"', '"\\u00e9\\n"', '"é"', '"@type"'],
    list[Decimal]: ["[]", "[1.500, 2]"],
    dict[str, Any]: ['{"@type":"Other","n":1.0}', "{}"],
}
MAKERS = [
    make_dataclass,
    msgspec.defstruct,
    lambda name, fields: msgspec.defstruct(name, fields, forbid_unknown_fields=True),
    lambda name, fields: msgspec.defstruct(name, [*fields, ("tag", str, "")], rename={"tag": "@type"}),
    *(
        lambda name, fields, extra=extra: pydantic.create_model(
            name, __config__={"extra": extra}, **{key: (kind, ...) for key, kind in fields}
        )
        for extra in ("ignore", "forbid", "allow")
    ),
]


def outcome(reader, data):
    try:
        value = reader.decode(data)
    except ValueError:
        return None
    # With `extra="allow"`, only the reader of one class keeps the tag. Released programs may rely on both.
    (getattr(value, "model_extra", None) or {}).pop("@type", None)
    return repr(value)  # unlike `==`, this tells 0.10 from 0.1


def test_a_union_reads_what_one_class_reads():
    valid = 0
    for seed in seeds(150, in_search=3000):
        random = Random(seed)
        fields = [(f"f{index}", random.choice(list(TEXTS))) for index in range(random.randint(0, 4))]
        kind, other = random.choice(MAKERS)("PageView", fields), make_dataclass("Other", fields)
        one, unions = Json(kind), [JsonUnion(other | kind)]
        if not issubclass(kind, msgspec.Struct):  # `Json` needs msgspec's own tags for structs
            unions.append(Json(other | kind))
        pairs = [(name, random.choice(TEXTS[each])) for name, each in fields]
        for position in range(len(pairs) + 1):
            tag = "@type", random.choice(['"PageView"', '"PageView"', '"page_view"', '"page-view"'])
            space = random.choice(["", " "])
            parts = (f'"{key}":{space}{text}' for key, text in [*pairs[:position], tag, *pairs[position:]])
            data = f"{{{','.join(parts)}}}".encode()
            expected = outcome(one, data)
            valid += expected is not None
            assert [outcome(union, data) for union in unions] == [expected] * len(unions), (seed, data)
    assert valid > 100

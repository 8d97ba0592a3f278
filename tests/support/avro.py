"""Random Avro schemas, changes of them, and their values in the binary form, from a seed."""

from __future__ import annotations

import struct
from copy import deepcopy
from itertools import count

from millpond.wire.schemas.avro.schema import PRIMITIVES

LOGICAL = [
    {"type": "int", "logicalType": "date"},
    {"type": "int", "logicalType": "time-millis"},
    {"type": "long", "logicalType": "timestamp-millis"},
    {"type": "long", "logicalType": "timestamp-micros"},
    {"type": "long", "logicalType": "local-timestamp-millis"},
    {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
    {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 4},
    {"type": "bytes", "logicalType": "decimal", "precision": 2, "scale": 4},
    {"type": "string", "logicalType": "unknown"},
]
DEFAULTS = [None, True, 0, 7, 1.5, 2**31, 2**63, "", "A", "ab", "NaN", "€", [], [1], ["A"], {}, {"a": 1}]
ODD = [
    *DEFAULTS,
    "no-name",
    "1st",
    "größe",
    "a.b",
    "int",
    "record",
    -1,
    ["A", "A"],
    ["int", "int"],
    [["int"]],
]


def varint(number):
    left, data = number << 1 if number >= 0 else ~(number << 1), b""
    while left > 127:
        left, data = left >> 7, data + bytes([left & 127 | 128])
    return data + bytes([left])


def record(name="R", /, **types):
    return {
        "type": "record",
        "name": name,
        "fields": [{"name": key, "type": its} for key, its in types.items()],
    }


def objects_in(document):
    """All objects of a schema's JSON, but for defaults."""
    if isinstance(document, dict):
        yield document
        document = [value for key, value in document.items() if key != "default"]
    for each in document if isinstance(document, list) else ():
        yield from objects_in(each)


class Generator:
    def __init__(self, random):
        self._random = random
        self._numbers = count()

    def schema(self):
        """A valid record, which may contain itself and use a name twice."""
        document = self._named("record", 3)
        names = [each["name"] for each in objects_in(document) if "." in each.get("name", "")]
        if self._random.random() < 0.4:
            document["fields"].append(
                {"name": "again", "type": ["null", self._random.choice(names or ["int"])]}
            )
        return document

    def _type(self, depth):
        kinds = (
            ["plain"] * 3 + ["logical", "enum", "fixed"] + ["record", "array", "map", "union"] * bool(depth)
        )
        match self._random.choice(kinds):
            case "plain":
                return self._random.choice(PRIMITIVES)
            case "logical":
                return dict(self._random.choice(LOGICAL))
            case "array" | "map" as kind:
                return {"type": kind, "items" if kind == "array" else "values": self._type(depth - 1)}
            case "union":
                branches = self._random.sample(PRIMITIVES, self._random.randint(1, 3))
                return branches + [
                    self._named(kind, depth) for kind in self._random.sample(["record", "enum"], 1)
                ]
            case kind:
                return self._named(kind, depth)

    def _named(self, kind, depth):
        name = f"T{next(self._numbers)}"
        spellings = [{"name": name}, {"name": f"a.{name}"}, {"name": name, "namespace": "b.c"}]
        document = {"type": kind} | self._random.choice(spellings)
        size = self._random.randint(1, 4)
        if kind == "record":
            return document | {"fields": [self._field(depth - 1) for _ in range(size)]}
        return document | ({"size": size} if kind == "fixed" else {"symbols": list("ABCD"[:size])})

    def _field(self, depth):
        return {"name": f"f{next(self._numbers)}", "type": self._type(depth)}

    def changed(self, document):
        """A next version, as people write one. It may be incompatible, or invalid."""
        document, random = deepcopy(document), self._random
        for _ in range(random.randint(1, 2)):
            part = random.choice(list(objects_in(document)))
            choice = random.random()
            if "logicalType" in part:
                part.update(random.choice(LOGICAL))
            elif "name" in part and choice < 0.3:
                old, part["name"] = part["name"], f"{part['name']}x"
                part["aliases"] = random.choice([[], [old], [old.rpartition(".")[2]], [f"a.{old}"]])
            elif "fields" in part:
                added = [self._field(0), {"name": "new", "type": ["null", "int"], "default": None}]
                part["fields"] = random.sample(part["fields"] + added, len(part["fields"]) + (choice < 0.7))
                part |= {"namespace": "moved"} if choice > 0.9 else {}
            elif "symbols" in part:
                part["symbols"] = ["A", *random.sample("BCDE", 2)]
                part |= {"default": "A"} if choice > 0.7 else {}
            elif "size" in part:
                part["size"] += 1
            else:
                key = next(key for key in ("items", "values", "type") if key in part)
                other = random.choice(PRIMITIVES)
                wider = [other, *part[key]] if isinstance(part[key], list) else [other, part[key]]
                part[key] = other if choice < 0.6 else wider
        return document

    def damaged(self, document):
        """The schema with an arbitrary default, or with one attribute missing or odd."""
        document, random = deepcopy(document), self._random
        part = random.choice(list(objects_in(document)))
        if (choice := random.random()) < 0.5:
            part["default"] = random.choice(DEFAULTS)
        elif choice < 0.65:
            del part[random.choice(list(part))]
        else:
            part[random.choice([*part, "aliases"])] = random.choice(ODD)
        return document

    def value(self, its, wrong=0.0):
        """A value of a parsed type. Each number is out of range with the probability `wrong`."""
        random, kind = self._random, its.kind

        def number(*choices):
            return random.choice([-1, 9, 2**31, -(2**31) - 1, 2**40] if random.random() < wrong else choices)

        if kind == "record":
            return b"".join(self.value(each.type, wrong) for each in its.fields.values())
        if kind == "union":
            index = random.randrange(len(its.members)) if random.random() < 0.6 else 0
            return varint(number(index)) + self.value(its.members[index], wrong)
        if kind in ("array", "map"):
            keys = [b"\2%d" % at if kind == "map" else b"" for at in range(random.randint(0, 2))]
            data = b"".join(key + self.value(its.members[0], wrong) for key in keys)
            head = random.choice([varint(len(keys)), varint(-len(keys)) + varint(len(data))])
            return (head + data if keys else b"") + b"\0"
        if kind in ("int", "long"):
            ends = (2**31 - 1, -(2**31)) if kind == "int" else (2**63 - 1, -(2**63))
            return varint(number(0, 86_399_999, *([] if "time-" in str(its) else ends)))
        if kind in ("bytes", "string"):
            data = random.choice(["a", "größe"]).encode()
            return varint(number(len(data))) + data
        if kind in ("float", "double"):
            return struct.pack(f"<{kind[0]}", random.choice([0, -1.5, 0.1, float("inf")]))
        if kind in ("enum", "boolean"):
            return varint(number(*range(len(its.symbols)))) if its.symbols else bytes([random.getrandbits(1)])
        return random.randbytes(its.size)

    def corrupted(self, data):
        at = self._random.randint(0, len(data))
        return data[:at] + self._random.choice([b"", self._random.randbytes(1) + data[at + 1 :]])

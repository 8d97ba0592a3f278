"""The compatibility cases of other registries, judged by ours.

`python -m tests.integration.schemas.suites CONFLUENT KARAPACE` takes a checkout of
https://github.com/confluentinc/schema-registry and one of https://github.com/Aiven-Open/karapace, and prints
how many cases of each suite have the same answer here, and the others. Nothing of theirs is in this project.
"""

from __future__ import annotations

import importlib.util
import json
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from millpond.wire.errors import InvalidSchema
from millpond_broker.schemas.checker import kinds
from millpond_broker.schemas.checker.messages import Compare, Read, ResolvedSchema, Stored


class Case(NamedTuple):
    """A change of a schema, with the schemas that both versions use by their names."""

    name: str
    kind: str
    writer: str
    reader: str
    is_compatible: bool
    writer_uses: Sequence[tuple[str, str]] = ()
    reader_uses: Sequence[tuple[str, str]] = ()


def whole(kind: str, text: str, uses: Sequence[tuple[str, str]]) -> ResolvedSchema:
    used: list[tuple[str, str, str]] = []
    for name, each in uses:
        stored = kinds.answer(Read(ResolvedSchema(kind, each, "", tuple(used)), normalize=False))
        assert isinstance(stored, Stored)
        used.append((name, stored.text, stored.descriptor))
    stored = kinds.answer(Read(ResolvedSchema(kind, text, "", tuple(used)), normalize=False))
    assert isinstance(stored, Stored)
    return ResolvedSchema(kind, stored.text, stored.descriptor, tuple(used))


def judged(case: Case) -> str:
    """Why ours finds it incompatible; empty: it does not."""
    writer = whole(case.kind, case.writer, case.writer_uses)
    reader = whole(case.kind, case.reader, case.reader_uses)
    reasons = kinds.answer(Compare(reader=reader, writer=writer))
    return "; ".join(map(str, reasons))


def confluent(file: Path, kind: str) -> Iterator[Case]:
    # Some files have a comma too many.
    for each in json.loads(re.sub(r",(\s*[}\]])", r"\1", file.read_text(encoding="utf-8"))):
        texts = (each["original_schema"], each["update_schema"])
        writer, reader = texts if kind == "PROTOBUF" else map(json.dumps, texts)
        uses = [
            [(used["name"], used["dependency"]) for used in each.get(f"{side}_dependencies", ())]
            for side in ("original", "update")
        ]
        yield Case(each["description"], kind, writer, reader, each["compatible"], *uses)


def karapace(root: Path) -> Iterator[Case]:
    """Its tests call two functions with schemas: these are replaced, and the tests run."""
    found: list[Case] = []

    def load(name: str, path: str) -> ModuleType:
        spec = importlib.util.spec_from_file_location(name, root / path)
        assert spec is not None
        assert spec.loader is not None
        module = sys.modules[name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        return module

    def stand_in(name: str, **attributes: Any) -> None:
        module = sys.modules[name] = ModuleType(name)
        vars(module).update(attributes)

    for name in ("karapace", "karapace.core", "karapace.core.compatibility", "tests.schemas"):
        stand_in(name)
    stand_in("karapace.core.compatibility.jsonschema")
    stand_in("karapace.core.compatibility.jsonschema.checks", compatibility=None)
    stand_in("karapace.core.schema_models", parse_jsonschema_definition=str)
    load("tests.schemas.json_schemas", "tests/schemas/json_schemas.py")
    suite: Any = load(
        "karapace_suite", "tests/unit/compatibility/jsonschema/test_jsonschema_compatibility.py"
    )

    def expect(*, is_compatible: bool) -> Any:
        def take(reader: str, writer: str, msg: str) -> None:
            found.append(Case(f"{test}: {msg}", "JSON", writer, reader, is_compatible))

        return take

    suite.schemas_are_compatible = expect(is_compatible=True)
    suite.not_schemas_are_compatible = expect(is_compatible=False)
    for test in [name for name in vars(suite) if name.startswith("test_")]:
        getattr(suite, test)()
    yield from found


def confluent_avro(file: Path) -> Iterator[Case]:
    """Its schemas and checks are statements of Java."""
    source = file.read_text(encoding="utf-8")
    texts = {
        name: "".join(json.loads(part) for part in re.findall(r'"(?:[^"\\]|\\.)*"', value))
        for name, value in re.findall(r"String (\w+) = (.*?);\n", source, re.DOTALL)
    }
    schemas = {
        name: texts[text] for name, text in re.findall(r"(\w+) = AvroUtils.parseSchema\((\w+)\)", source)
    }
    for test in source.split("@Test")[1:]:
        if (level := re.search(r"CompatibilityChecker\.(\w+)_CHECKER", test)) is None:
            continue
        checks = re.findall(
            r'assert(True|False)\("([^"]*)",\s*checker\.isCompatible\((\w+), \w+\.\w+\((.*?)\)', test
        )
        for expected, name, new, before in checks:
            versions = [schemas[each.strip()] for each in before.split(",")]
            yield from _of_level(level[1], name, schemas[new], versions, is_compatible=expected == "True")


def _of_level(level: str, name: str, new: str, before: list[str], *, is_compatible: bool) -> Iterator[Case]:
    """The comparisons of a check, if its answer is that of each of them."""
    pairs = []
    for old in before if level.endswith("_TRANSITIVE") else before[-1:]:
        if not level.startswith("FORWARD"):
            pairs.append((old, new))
        if not level.startswith("BACKWARD"):
            pairs.append((new, old))
    if is_compatible or len(pairs) == 1:
        for writer, reader in pairs:
            yield Case(f"{level}: {name}", "AVRO", writer, reader, is_compatible)


def karapace_protobuf(file: Path) -> Iterator[Case]:
    """Its tests have two schemas each, with a margin, and say whether one can follow the other."""
    for test in file.read_text(encoding="utf-8").split("\ndef ")[1:]:
        old, new = (
            re.sub(r"(?m)^ *\|", "", text)
            for text in re.findall(r'_schema = """(?:\\\n)?(.*?)"""', test, re.DOTALL)
        )
        yield Case(test.partition("(")[0], "PROTOBUF", old, new, "assert result.is_compatible()" in test)


def report(name: str, cases: Iterator[Case]) -> None:
    count = same = 0
    others = []
    for case in cases:
        count += 1
        try:
            reasons = judged(case)
        except InvalidSchema as error:
            others.append(f"  {case.name}: {error}")
            continue
        if bool(reasons) != case.is_compatible:
            same += 1
        else:
            theirs = "compatible" if case.is_compatible else "incompatible"
            others.append(f"  {case.name}: {theirs} there; here {reasons or 'compatible'}\n    {case[2:4]}")
    print(f"{name}: {same} of {count} cases alike", *others, sep="\n")


def main() -> None:
    theirs, its = Path(sys.argv[1]), Path(sys.argv[2])
    for file in sorted((theirs / "json-schema-provider/src/test/resources").glob("diff-*.json")):
        report(f"Confluent, JSON Schema, {file.name}", confluent(file, "JSON"))
    file = theirs / "protobuf-provider/src/test/resources/diff-schema-examples.json"
    report(f"Confluent, Protobuf, {file.name}", confluent(file, "PROTOBUF"))
    file = theirs / "core/src/test/java/io/confluent/kafka/schemaregistry/avro/AvroCompatibilityTest.java"
    report("Confluent, Avro", confluent_avro(file))
    report("Karapace, JSON Schema", karapace(its))
    report(
        "Karapace, Protobuf", karapace_protobuf(its / "tests/unit/protobuf/test_protobuf_compatibility.py")
    )


if __name__ == "__main__":
    main()

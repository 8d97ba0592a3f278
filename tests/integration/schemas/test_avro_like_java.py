"""Avro for Java and the broker judge the same random schemas, changes and values: `make kafka`."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from millpond.wire.errors import InvalidSchema
from millpond.wire.schemas.avro.schema import parse
from millpond_broker.schemas.checker import avro
from millpond_broker.schemas.checker.messages import ResolvedSchema
from tests.support.avro import Generator

JARS = os.environ.get("KAFKA_JARS")
pytestmark = [
    pytest.mark.foreign,
    pytest.mark.skipif(JARS is None, reason="Avro for Java is not installed: make kafka"),
]

JAVA = ("java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xshare:auto", "-Xmx128m")
SEED = int(os.environ.get("SEED") or 1)
SCHEMAS = 400

STRICTER = {
    r"would be misread as": "Java's comparison ignores the scale and the unit of logical types",
    r'default does not fit: .*" is not a valid ': "Java takes any text as a default of enum, fixed and bytes",
    r"the default [^'].* is not one of its symbols": "Java ignores an enum's default that is not a text",
    r"type '.*' is not defined": "Java lets a name be used before its definition; other languages do not",
    r"outside the range of (an int|a long)": "Java drops the highest bits of a number",
    r"a boolean is|not UTF-8|not a time of day": "Java reads such a value as another one",
    r"size that it states": "Java uses the size of a block only to skip it",
}
"""Our reasons for refusing what Java accepts, and why the specification is on our side."""
LAXER = {"Can't set a property to null": "Java fails at an attribute of a type that is greater than a long"}
"""Java's reasons for refusing what we accept. The specification allows any attribute."""


def ours(what, *words):
    schema = ResolvedSchema("AVRO", words[0])
    if what == "reads":
        return avro.compare(schema, ResolvedSchema("AVRO", words[1]))
    if what == "value":
        return list(filter(None, [avro.checker(schema)(bytes.fromhex(words[1]), 0)]))
    try:
        avro.read(schema, normalize=False, strict=True)
    except InvalidSchema as error:
        return [error.reason]
    return []


def questions():
    make = Generator(Random(SEED))
    for _ in range(SCHEMAS):
        document = make.schema()
        text, its = json.dumps(document), parse(document).type
        yield "schema", text
        for _ in range(4):
            yield "schema", json.dumps(make.damaged(document))
            yield "schema", (changed := json.dumps(make.changed(document)))
            if not ours("schema", changed):
                yield from (("reads", changed, text), ("reads", text, changed))
        for data in (make.value(its), make.value(its, wrong=0.3), make.corrupted(make.value(its))):
            yield "value", text, data.hex()


def test_verdicts_are_those_of_java():
    asked = list(questions())
    command = (*JAVA, "-cp", f"{JARS}/avro/*", Path(__file__).with_name("java") / "AvroVerdicts.java")
    lines = "".join("\t".join(question) + "\n" for question in asked)
    java = subprocess.run(command, input=lines, capture_output=True, text=True, timeout=300, check=False)
    assert java.returncode == 0, java.stderr
    counts, differences = Counter(), []
    for question, theirs in zip(asked, java.stdout.splitlines(), strict=True):
        reasons = ours(*question)
        if (theirs == "yes") == (not reasons):
            counts[question[0], "refused" if reasons else "accepted"] += 1
        elif reasons and all(re.search("|".join(STRICTER), reason) for reason in reasons):
            counts[question[0], "stricter"] += 1
        elif any(words in theirs for words in LAXER):
            counts[question[0], "laxer"] += 1
        else:
            differences.append(f"Java: {theirs[:200]}; ours: {reasons}\n{question}")
    print(f"seed {SEED}: {sorted(counts.items())}")
    assert not differences, "\n".join(differences[:10])
    for what in ("schema", "reads", "value"):
        assert min(counts[what, "accepted"], counts[what, "refused"]) > SCHEMAS / 2 > counts[what, "stricter"]

"""The file of `millpond apply`: its values, and the mistakes that show without a cluster."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from millpond.cli import main
from millpond.cli.commands.apply import FILE_BYTES_MAX
from millpond.cli.definitions import units
from millpond.cli.definitions.exporting import text_of_document
from millpond.cli.definitions.reading import read


@pytest.mark.parametrize(
    ("text", "line", "says"),
    [
        ("", 1, "is empty"),
        ("- a", 1, "name: value"),
        ("topic:\n  a: {}", 1, "did you mean topics?"),
        ("topics:\n\ta: {}", 2, "a tab"),
        ("topics:\n  a:\n    partitions:\xa03\n    replicas: 1", 3, "a no-break space"),
        ("topics:\n  a: {}\n  a: {}", 3, "is also in line 2"),
        ("topics: {}\n---\ntopics: {}", 2, "single document"),
        ("topics:\n  a b: {}", 2, "has characters other than"),
        ("topics:\n  a:\n    partitions: 010", 3, "not a whole number"),
        ("topics:\n  a:\n    partitions:", 3, "has no value"),
        ("topics:\n  a:\n    retention_ms: 1d", 3, "belongs below `config:`"),
        ("topics:\n  a:\n    config:\n      retension_ms: 1d", 4, "did you mean retention_ms?"),
        ("topics:\n  a:\n    config:\n      retention_ms: 1M", 4, "not a valid time"),
        ("topics:\n  a:\n    config:\n      retention_ms: 1.000", 4, "not a whole number"),
        ("topics:\n  a:\n    config:\n      segment_bytes: 1kB", 4, "not within"),
        ("topics:\n  a:\n    config:\n      has_grown: true", 4, "is set by brokers"),
        ("topics:\n  a:\n    config:\n      note.x: !include y", 4, "has the tag"),
        ("queue_defaults:\n  a:\n    retries: 3", 3, "the wait before each retry"),
        ("queue_defaults:\n  a:\n    webhook_secret: whsec_x", 3, "does not belong in this file"),
        ("rules:\n  *:\n    - read cluster", 2, "in quotes"),
        ("queue_defaults:\n  *mail: {}", 2, "in quotes"),
        ("rules:\n  a:\n    - read cluster\n    - wirte topic:a", 4, "did you mean write?"),
        ("rules:\n  a:\n    - read: topic:a", 3, "a right and a resource"),
        ("rules:\n  a: read topic:a", 2, "takes a list"),
        ("members:\n  support: [a]", 2, "is not role:NAME"),
        ("quotas:\n  anna:\n    topics: 3", 3, "limit of tenants"),
        ("issuers:\n  a:\n    url: https://a.invalid", 2, "audience"),
        ("issuers:\n  a:\n    groupsClaim: groups", 3, "did you mean groups_claim?"),
        ("issuers:\n  a:\n    kubernetes: maybe", 3, "neither true nor false"),
        ("topics: &a\n  <<: *a", 1, "merges itself"),
        ("topics: {}\n\x1b", 2, "control character"),
        pytest.param("[" * 1500, 1, "nested too deeply", id="deep"),
    ],
)
@pytest.mark.usefixtures("deep_recursion")
def test_a_mistake_is_named_with_its_line(text: str, line: int, says: str) -> None:
    ((place, reason),) = read(text, {})[1]
    assert place.line == line
    assert says in reason


def test_aliases_cannot_make_a_small_file_endless(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("millpond.cli.definitions.nodes.VALUES_MAX", 1000)
    levels = "".join(f"x-{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(60))
    ((_, reason),) = read(f"x-0: &a0 {{}}\n{levels}topics: *a60", {})[1]
    assert "with its aliases" in reason


def test_a_file_beyond_the_limit_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "file").write_bytes(b"#" * (FILE_BYTES_MAX + 1))
    assert main(["apply", str(tmp_path / "file")]) == 1
    assert "more than 16 MiB" in capsys.readouterr().err


def test_names_stay_text_and_anchors_are_merged() -> None:
    text = "x-usual: &usual {partitions: 2, replicas: 1}\n"
    text += "topics:\n  no: *usual\n  1.10: {<<: *usual, partitions: 5}"
    found, mistakes = read(text, {})
    assert mistakes == []
    assert {name: topic.numbers["partitions"].text for name, topic in found.topics.items()} == {
        "no": "2",
        "1.10": "5",
    }


@given(
    st.integers(-1, 2**62) | st.integers(0, 10**6).map(lambda it: it * 1000),
    st.sampled_from(["retention_ms", "retention_bytes"]),
)
def test_amounts_are_read_as_they_were_written(number: int, key: str) -> None:
    assert units.parse_topic_setting(key, str(units.show_topic_setting(key, str(number)))) == str(number)


@given(st.text(max_size=30) | st.sampled_from(["null", "default", "~", "<<", "a\x85b", " a ", "$X", "1e3"]))
def test_any_text_is_read_as_it_was_written(note: str) -> None:
    document = {"topics": {"a": {"config": {"note.x": note}}}, "rules": {"*": [f"read group:g{note}"]}}
    text = text_of_document(document)
    found, mistakes = read(text, {})
    assert mistakes == []
    assert found.topics["a"].config["note.x"].text == note
    assert [rule.name for rule in found.rules] == [f"g{note}"]
    assert text.replace("\n", "").isprintable()


@pytest.mark.parametrize("has_libyaml", [False, yaml.__with_libyaml__])
@pytest.mark.parametrize(
    ("text", "says"), [("[" + "a," * 1000 + "]", "more than 1,000 keys"), ("[" * 500, "nested too deeply")]
)
@pytest.mark.usefixtures("deep_recursion")
def test_a_file_with_too_much_is_refused_before_it_is_built(
    monkeypatch: pytest.MonkeyPatch, text: str, says: str, has_libyaml: bool
) -> None:
    monkeypatch.setattr("millpond.cli.definitions.nodes.VALUES_MAX", 1000)
    monkeypatch.setattr(yaml, "__with_libyaml__", has_libyaml)
    monkeypatch.delattr(yaml, "compose")
    ((_, reason),) = read(text, {})[1]
    assert says in reason

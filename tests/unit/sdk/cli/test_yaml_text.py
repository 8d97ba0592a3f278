"""What `-o yaml` writes is read back as the same values that `-o json` has."""

from __future__ import annotations

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from millpond.cli.yaml_text import yaml_document

texts = st.text(st.characters(codec="utf-8"), max_size=12) | st.sampled_from(
    ["no", "1.0", "~", "- a", "a: b", "x" * 2000]
)
scalars = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | texts
values = st.recursive(
    scalars,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=8,
)
objects = st.dictionaries(texts, values, max_size=4)


@given(st.lists(objects, min_size=1, max_size=3))
@pytest.mark.simulations
def test_documents_are_read_back_as_they_were(written: list[dict[str, object]]) -> None:
    text = "".join(map(yaml_document, written))
    assert text.isascii()
    assert list(yaml.safe_load_all(text)) == written


def test_a_topic_is_printed_as_readable_yaml() -> None:
    topic = {
        "name": "orders",
        "config": {"flush": "commit", "note": ""},
        "partitions": [{"isr": [1, 2]}, {"isr": []}],
    }
    assert (
        yaml_document(topic)
        == """\
---
name: orders
config:
  flush: commit
  note: ''
partitions:
- isr:
  - 1
  - 2
- isr: []
"""
    )


@pytest.mark.parametrize("text", ["1e3", "0o17", "09", "+.5", "y", "N", "on", "1_000", "2026-01-01"])
def test_a_string_that_some_reader_takes_for_something_else_is_quoted(text):
    assert yaml_document({"v": text, "n1": 1000}) == f"---\nv: '{text}'\nn1: 1000\n"

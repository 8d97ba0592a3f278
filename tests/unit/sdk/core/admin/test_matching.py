"""Searches find values however their JSON was written."""

import json
import unicodedata

import pytest

from millpond._core.admin import matching
from millpond._core.admin.matching import has_field, has_text

ORDER = json.dumps(
    {"user": {"name": "Müller 🚚", "id": 7}, "items": [{"sku": "a"}, {"sku": "b=c"}], "a.b": None}
)


@pytest.mark.parametrize("value", [ORDER, json.dumps({"body": ORDER}), "Mu\u0308ller 🚚", f"log: {ORDER}"])
def test_a_text_is_found_in_any_spelling(value):
    assert has_text("MÜLLER 🚚", None, value.encode())
    assert not has_text("Möller", value.encode())


def test_broken_escapes_and_bytes_are_searched_as_they_are():
    assert has_text("\\u00f", b"\xff \\ud800 \\u00f")
    assert not has_text("x", b"\\" * 1001 + b"\\ud800")


@pytest.mark.parametrize(
    ("field", "is_found"),
    [
        *((it, True) for it in ("user.id=7", "user.id = 7", "user", "items.sku=B=c", "a.b=null", "")),
        *((it, False) for it in ("user.id=70", "id=7", "user.name=Müller", "user.id.x", "use", "items.sku=")),
    ],
)
def test_a_field_has_to_match_as_a_whole(field, is_found):
    assert has_field(field, ORDER.encode()) is is_found


@pytest.mark.parametrize(
    ("field", "is_found"),
    [
        *((it, True) for it in ('name="müller"', r'name="M\u00fcller"', "name: Müller", 'name: "Müller"')),
        *((it, True) for it in ("total=19.9", "total=19.90", "total=1.99e1", "id=9007199254740993.0")),
        *((it, True) for it in ('said="hi"', "dc:title", "dc:title=a: b", "dc:title: a: b", "version=1.10")),
        *((it, False) for it in ("version=1.1", 'total="19.90"', "total=19", "id=9007199254740992")),
        *(
            (it, False)
            for it in ('name="Müller', "name: Maier", "total=1e99999999999999999999", "total=019.9")
        ),
    ],
)
def test_a_field_is_found_by_its_value_however_that_is_written(field, is_found):
    value = (
        rb'{"name": "M\u00fcller", "total": 19.90, "id": 9007199254740993, "version": "1.10",'
        rb' "said": "\"hi\"", "dc:title": "a: b"}'
    )
    assert has_field(field, value) is is_found


@pytest.mark.parametrize("value", [None, b"", b"\xff\xfe\xfd", b"a=1", b"7", b"[" * 100_000])
@pytest.mark.usefixtures("deep_recursion")
def test_what_is_no_json_object_has_no_field(value):
    assert not has_field("a", value)


@pytest.mark.parametrize("spelling", ["u\u0308\u0304", "\u1112\u1161\u11ab", "\uff76\uff9e"])
def test_a_letter_keeps_its_parts_wherever_a_piece_ends(spelling):
    for before in range(matching.PIECE_CHARACTERS - 4, matching.PIECE_CHARACTERS + 1):
        assert has_text(unicodedata.normalize("NFKC", spelling), "я" * before + spelling)


def test_no_run_of_accents_is_normalised_whole(monkeypatch):
    lengths = []

    def normalize(form, text):
        lengths.append(len(text))
        return unicodedata.normalize(form, text)

    monkeypatch.setattr(matching, "normalize", normalize)
    assert has_text("order", "a" + "\u0301\u0316" * 2000 + " ORDER")
    assert max(lengths) == matching.PIECE_CHARACTERS + matching.MARKS_MAX


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_json_with_too_many_values_is_not_built(monkeypatch, encoding):
    def value(numbers):
        return json.dumps({"note": '",[{' * 100, "a": [7] * numbers}).encode(encoding)

    monkeypatch.setattr("millpond._core.admin.json_size.VALUES_MAX", 100)
    assert has_field("a=7", value(95))
    monkeypatch.delattr(json, "loads")
    assert not has_field("a=7", value(96))


def test_a_field_that_is_far_longer_than_the_wanted_text_is_not_normalised(monkeypatch):
    assert has_field("a=\u1f82", json.dumps({"a": unicodedata.normalize("NFD", "\u1f82")}).encode())
    monkeypatch.delattr(matching, "normalize")
    assert not has_field("a=x", json.dumps({"a": "\ufdfa" * 100}).encode())

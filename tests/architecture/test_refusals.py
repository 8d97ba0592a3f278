"""Refusals of metadata commands are replicated, and brokers compare them by the digest of their images.

If a version words one differently, its brokers take their metadata for corrupt during a rolling upgrade. So
`refusals.txt` lists every text that can get into a refusal, and the facts of each error that can be one.

Its English texts are a closed list. A new refusal is an error whose facts are only values, and whose words
are in its `message`, which is not replicated.
"""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from millpond.wire.errors import ERRORS

RECORDED = Path(__file__).with_name("refusals.txt")
ENGLISH_TEXTS_RECORDED = 175
"""How many lines of that file are English texts. Never raise it."""
WORD_BESIDE_A_SPACE = re.compile(r"[A-Za-z]{2} | [A-Za-z]{2}")

NO_NEW_ENGLISH = """\
A text in `apply`, or in a module that it imports, may be replicated and could never be reworded. Instead:
- refuse the request before its command is proposed, as core/cluster/admin_requests.py does; or
- raise an error whose facts are only names and numbers, and word it in its `message`, like NotEnoughBrokers.
A text that is no refusal belongs in a module that `apply` does not import.
See "A new refusal" in docs/internals/contributing.md."""

LIST_MODULES = """
import sys
import millpond_broker.core.metadata.apply

for name, module in sys.modules.items():
    shared = "millpond.wire.names", "millpond.wire.mqtt_rights", "millpond.wire.filters"
    if name.startswith("millpond_broker.") or name in shared:
        print(module.__file__)
"""
FACTS = {error.__name__: list(getattr(error, "__dataclass_fields__", ())) for error in ERRORS.values()}


def placeholder(value):
    """How a value appears in a text, without saying which one it is: `{}`, `{!r}` or `{:g}`."""
    shown = ast.FormattedValue(ast.Name("_"), value.conversion, value.format_spec)
    return ast.unparse(shown).replace("_", "", 1)


def frozen_in(node):
    """The texts and errors in this code, without docstrings and assertions."""
    match node:
        case ast.Assert() | ast.Expr(value=ast.Constant()):
            return
        case ast.Constant(value=str(text)) if " " in text:
            yield repr(text)
        case ast.JoinedStr(values=parts):
            yield repr(
                "".join(part.value if isinstance(part, ast.Constant) else placeholder(part) for part in parts)
            )
            for part in parts:
                if isinstance(part, ast.FormattedValue):
                    yield from frozen_in(part.value)
            return
        case ast.Call(func=ast.Name(id=name), keywords=given) if name in FACTS:
            yield f"{name}({', '.join(FACTS[name])})"
            yield from (repr(each.value.value) for each in given if isinstance(each.value, ast.Constant))
    for child in ast.iter_child_nodes(node):
        yield from frozen_in(child)


def english_among(entries):
    """The entries that are English texts, as opposed to names, patterns, numbers and errors."""
    texts = (entry for entry in entries if entry.startswith(("'", '"')))
    return {text for text in texts if WORD_BESIDE_A_SPACE.search(ast.literal_eval(text))}


@pytest.fixture(scope="module")
def recorded():
    return set(RECORDED.read_text(encoding="utf-8").splitlines())


@pytest.fixture(scope="module")
def today():
    listed = subprocess.run([sys.executable, "-c", LIST_MODULES], capture_output=True, text=True, check=True)
    sources = [Path(path).read_text(encoding="utf-8") for path in listed.stdout.splitlines()]
    return {each for source in sources for each in frozen_in(ast.parse(source))}


def test_refusals_of_metadata_commands_keep_their_words_and_facts(recorded, today):
    assert not recorded - today, "these must stay as they are, unless they can never be part of a refusal"


def test_a_new_refusal_has_no_english_text(recorded, today):
    assert not english_among(today - recorded), NO_NEW_ENGLISH
    assert len(english_among(recorded)) == ENGLISH_TEXTS_RECORDED, f"{RECORDED.name} takes no new English"


def test_the_error_and_the_names_of_a_new_refusal_are_recorded(recorded, today):
    new = today - recorded - english_among(today)
    assert not new, f"add these to {RECORDED.name}; a new refusal needs a new feature level"


@pytest.mark.parametrize(
    ("source", "has_english"),
    [
        ('raise InvalidRequest(reason="too many")', True),
        ('raise InvalidRequest(reason=f"{count} topics")', True),
        ('REASON = "isn\'t allowed"', True),
        ("raise NotEnoughBrokers(replicas=replicas, brokers=0)", False),
        ('raise UnknownTopic(topic=f"{name}.dlq")', False),
        ('assert count > 0, "an assertion is no refusal"', False),
    ],
)
def test_english_is_told_from_names_and_numbers(source, has_english):
    assert bool(english_among(frozen_in(ast.parse(source)))) == has_english

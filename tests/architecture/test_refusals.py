"""Refusals of metadata commands are replicated, and brokers compare them by the digest of their images.

If a version words one differently, its brokers take their metadata for corrupt during a rolling upgrade. So
`refusals.txt` lists every text that can get into a refusal, and the facts of each error that can be one.
"""

import ast
import subprocess
import sys
from pathlib import Path

from millpond.wire.errors import ERRORS

RECORDED = Path(__file__).with_name("refusals.txt")

LIST_MODULES = """
import sys
import millpond_broker.core.metadata.apply

for name, module in sys.modules.items():
    shared = "millpond.wire.names", "millpond.wire.mqtt_rights", "millpond.wire.filters"
    if name.startswith("millpond_broker.") or name in shared:
        print(module.__file__)
"""
FACTS = {error.__name__: list(getattr(error, "__dataclass_fields__", ())) for error in ERRORS.values()}


def slot(value):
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
                "".join(part.value if isinstance(part, ast.Constant) else slot(part) for part in parts)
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


def frozen_today():
    listed = subprocess.run([sys.executable, "-c", LIST_MODULES], capture_output=True, text=True, check=True)
    sources = [Path(path).read_text(encoding="utf-8") for path in listed.stdout.splitlines()]
    return {each for source in sources for each in frozen_in(ast.parse(source))}


def test_refusals_of_metadata_commands_keep_their_words_and_facts():
    recorded, today = set(RECORDED.read_text(encoding="utf-8").splitlines()), frozen_today()
    assert not recorded - today, "these must stay as they are, unless they can never be part of a refusal"
    assert not today - recorded, f"add these to {RECORDED.name}; a new refusal needs a new feature level"

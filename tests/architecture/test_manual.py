"""Links between the pages of the manual lead somewhere, and what they and the Makefile name exists."""

import re
from pathlib import Path

import pytest

from tests.architecture.headings import _FENCED, anchors

ROOT = Path(__file__).parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
BROKER = ROOT / "broker/src/millpond_broker"

_LINK = re.compile(r"\]\((?!https?:)([^)#\s]*)(?:#([^)\s]+))?\)")
_FILE = re.compile(r"`(\w+/[\w/]+\.py)`")

SOURCE_ROOTS = (
    ROOT,
    ROOT / "broker/src/millpond_broker",
    ROOT / "broker/src/millpond_gateway",
    ROOT / "client/src/millpond",
)
PLACEHOLDER = "/F.py"
"""In "where a new feature goes"."""


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_link_of_a_page_leads_to_a_file_and_a_heading(page: Path) -> None:
    for path, anchor in _LINK.findall(_FENCED.sub("", page.read_text(encoding="utf-8"))):
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), f"{path} does not exist"
        assert not anchor or anchor in anchors(target), f"{path} has no heading #{anchor}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_source_file_that_a_page_names_is_there(page: Path) -> None:
    """By its path below one of the packages. A bare name may be a file of the reader's own."""
    names = set(_FILE.findall(_FENCED.sub("", page.read_text(encoding="utf-8"))))
    missing = [name for name in sorted(names) if not any((root / name).exists() for root in SOURCE_ROOTS)]
    assert not [name for name in missing if not name.endswith(PLACEHOLDER)]


def test_every_test_that_a_page_names_is_there() -> None:
    named = [each for page in PAGES for each in re.findall(r"`(tests/\S+)::(\w+)`", page.read_text())]
    assert named
    assert [name for path, name in named if f"def {name}(" not in (ROOT / path).read_text()] == []


def test_every_requirement_names_tests_that_exist() -> None:
    table = (ROOT / "docs/about/requirements.md").read_text(encoding="utf-8").partition("\n## ")[0]
    _heading, _rule, *rows = [line for line in table.splitlines() if line.startswith("|")]
    assert rows
    for row in rows:
        paths = re.findall(r"`([^`]+)`", row.split(" | ")[-1])
        assert paths, f"no test in {row}"
        assert [path for path in paths if not (ROOT / path).exists()] == []


def test_the_index_lists_every_page() -> None:
    docs = ROOT / "docs"
    listed = {docs / path for path, _ in _LINK.findall((docs / "index.md").read_text(encoding="utf-8"))}
    pages = {page for page in docs.rglob("*.md") if "node_modules" not in page.parts}
    assert pages - listed == {docs / "index.md"}


def test_the_home_page_begins_as_the_readme_does() -> None:
    beginning = (ROOT / "README.md").read_text(encoding="utf-8").partition("\n## ")[0]
    assert (ROOT / "docs/index.md").read_text(encoding="utf-8").startswith(beginning.replace("](docs/", "]("))


def test_operators_find_what_the_log_of_a_broker_has_to_report():
    """Every event of the level `error` is in the manual, and none that brokers do not log."""
    sources = "".join(path.read_text() for path in BROKER.rglob("*.py"))
    errors = set(re.findall(r'event\(\s*_log,\s*logging\.(?:ERROR|CRITICAL),\s*"(\w+)"', sources))
    assert len(errors) > 10
    section = (
        (ROOT / "docs/reference/log-events.md").read_text().split("\n## Log events\n")[1].split("\n## ")[0]
    )
    rows = [line.split(" | ")[0] for line in section.splitlines() if line.startswith("| `")]
    told = {word for row in rows[1:] for word in re.findall(r"`(\w+)`", row)} - {"kind", "event"}
    assert errors - told == set()
    assert [word for word in sorted(told) if f'"{word}"' not in sources] == []

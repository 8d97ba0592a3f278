"""A test's place or mark says where it runs, and the manual says what to run for a change in each folder."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.marks import KINDS, OF_SINGLE_TESTS, kinds_of, may_select

TESTS = Path(__file__).parents[1]
ROOT = TESTS.parent

with_ci = pytest.mark.skipif(not (ROOT / ".ci").exists(), reason="a source distribution has no .ci")


def test_the_other_kinds_are_only_given_to_files_and_folders():
    """A mark on a single test would not be seen before its file is imported, and no target would run it."""
    for path in TESTS.rglob("test_*.py"):
        named = KINDS.intersection(re.findall(r"mark\.(\w+)", path.read_text(encoding="utf-8")))
        assert path == Path(__file__) or named <= kinds_of(path) | OF_SINGLE_TESTS, path


WITHOUT_EVERYDAY_TESTS = {
    "agents": "their library takes seconds to import; the gate runs their guide",
    "cluster": "proofs; test_replication.py has the main job of a cluster",
    "consensus": "as `cluster`",
    "followers": "as `cluster`",
    "voters": "as `cluster`",
    "forks": "each test starts many interpreters",
    "greenlets": "as `forks`",
    "manual": "as `forks`",
    "stored": "workers wait some seconds for those that the old brokers had",
}
"""Folders of `tests/integration` of which `make test` runs nothing, besides those that are `foreign`."""


def test_make_test_has_real_brokers_for_each_feature():
    folders = [each for each in (TESTS / "integration").iterdir() if any(each.glob("test_*.py"))]
    own = [each for each in folders if "foreign" not in kinds_of(each)]
    lacking = {each.name for each in own if not may_select("everyday", each)}
    assert lacking == WITHOUT_EVERYDAY_TESTS.keys()


def test_no_file_repeats_a_mark_of_its_folder():
    for path in TESTS.rglob("test_*.py"):
        named = set(re.findall(r"mark\.(\w+)", path.read_text(encoding="utf-8")))
        assert not named & kinds_of(path.parent), path


SHARES_OF_THE_GATE = {
    "integration": ("integration and not proofs and not foreign and not everyday", "integration"),
    "proofs": ("proofs and not foreign", "integration"),
    "simulations": ("simulations", "."),
    "kafka": ("foreign", "integration/kafka"),
    "go": ("foreign", "integration/go"),
    "django": ("foreign", "integration/databases"),
    "console": ("foreign", "integration/console"),
    "deploy-files": ("foreign", "deploy"),
    "celery": ("foreign", "integration/celery"),
    "mqtt": ("foreign", "integration/gateway"),
}
"""The parts of which the gate runs only the marked tests, each with the marks and the folder of its tests."""


@with_ci
def test_each_part_of_the_gate_has_a_test_in_it():
    in_gate = re.search(r"IN_GATE=\((.*)\)", (ROOT / ".ci/run").read_text(encoding="utf-8"))[1].split()
    assert set(in_gate) - SHARES_OF_THE_GATE.keys() == {"test", "demo", "wheel", "docs", "stale", "pythons"}
    for part, (marks, folder) in SHARES_OF_THE_GATE.items():
        assert may_select(f"gate and {marks}", TESTS / folder), part


def test_a_test_of_the_gate_is_in_a_part_that_selects_by_that_mark():
    """On any other test the mark would mislead: that test runs in `make test`, or only in the full run."""
    shares = [(marks, TESTS / folder) for marks, folder in SHARES_OF_THE_GATE.values()]
    for path in TESTS.rglob("test_*.py"):
        if path == Path(__file__) or not may_select("gate", path):
            continue
        assert any(path.is_relative_to(folder) and may_select(marks, path) for marks, folder in shares), path
        for decorators in re.findall(r"(?m)(?:^@.*\n)+", path.read_text(encoding="utf-8")):
            marks = set(re.findall(r"mark\.(\w+)", decorators))
            assert "gate" not in marks or not marks & {"everyday", "planted"}, path


def table_rows(heading):
    """The rows of the tables under a heading of the page for contributors. A cell is a list of its names."""
    page = (ROOT / "docs/internals/contributing.md").read_text(encoding="utf-8")
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    rows = [line.strip("|").split("|") for line in section.splitlines() if line.startswith("| `")]
    return [[re.findall(r"`(.+?)`", cell) for cell in row] for row in rows]


@with_ci
def test_the_manual_describes_each_part_and_asks_for_no_other():
    parts = subprocess.check_output([ROOT / ".ci/run", "--list"], text=True).split()
    described = [part for row in table_rows("The parts of `.ci/run`") for part in row[0]]
    assert sorted(described) == sorted(parts)
    assert {part for row in table_rows("What to run for a change") for part in row[2]} <= set(parts)


def test_each_folder_that_needs_further_parts_exists_and_has_one_row():
    rows = table_rows("What to run for a change")
    named = [ROOT / parent / name for (parent,), names, _ in rows for name in names]
    assert named
    assert [folder for folder in named if not folder.is_dir() or named.count(folder) > 1] == []


@pytest.mark.parametrize(
    ("expression", "is_imported"),
    [
        ("", True),
        ("proofs", True),
        ("simulations or proofs", True),
        ("proofs and pythons and not timeout", True),
        ("not (simulations and proofs)", True),
        ("simulations", False),
        ("not simulations and not proofs", False),
        ("pythons and not proofs", False),
    ],
)
def test_a_file_is_imported_unless_its_marks_rule_it_out(tmp_path, expression, is_imported):
    (tmp_path / "conftest.py").write_text("pytestmark = pytest.mark.pythons\n")
    (tmp_path / "test_it.py").write_text("pytestmark = [\n    pytest.mark.proofs,\n]\n")
    assert may_select(expression, tmp_path / "test_it.py") == may_select(expression, tmp_path) == is_imported


def test_a_file_with_one_proof_is_imported_for_the_proofs_and_for_the_other_tests(tmp_path):
    (tmp_path / "test_it.py").write_text("@pytest.mark.proofs\ndef test_kills(): ...\n")
    assert may_select("proofs and not alone", tmp_path)
    assert may_select("not simulations and not proofs", tmp_path)
    assert not may_select("simulations", tmp_path)

"""The targets of the Makefile select tests by marks, and import only the files that they need."""

import re
from pathlib import Path

import pytest

from tests.support.marks import KINDS, OF_SINGLE_TESTS, kinds_of, may_select

TESTS = Path(__file__).parents[1]


def test_the_other_kinds_are_only_given_to_files_and_folders():
    """A mark on a single test would not be seen before its file is imported, and no target would run it."""
    for path in TESTS.rglob("test_*.py"):
        named = KINDS.intersection(re.findall(r"mark\.(\w+)", path.read_text(encoding="utf-8")))
        assert path == Path(__file__) or named <= kinds_of(path) | OF_SINGLE_TESTS, path


WITHOUT_EVERYDAY_TESTS = {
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


@pytest.mark.parametrize(
    ("expression", "is_imported"),
    [
        ("", True),
        ("real", True),
        ("simulated or real", True),
        ("real and interpreter and not timeout", True),
        ("not (simulated and real)", True),
        ("simulated", False),
        ("not simulated and not real", False),
        ("interpreter and not real", False),
    ],
)
def test_a_file_is_imported_unless_its_marks_rule_it_out(tmp_path, expression, is_imported):
    (tmp_path / "conftest.py").write_text("pytestmark = pytest.mark.interpreter\n")
    (tmp_path / "test_it.py").write_text("pytestmark = [\n    pytest.mark.real,\n]\n")
    assert may_select(expression, tmp_path / "test_it.py") == may_select(expression, tmp_path) == is_imported


def test_a_file_with_one_proof_is_imported_for_the_proofs_and_for_the_other_tests(tmp_path):
    (tmp_path / "test_it.py").write_text("@pytest.mark.real\ndef test_kills(): ...\n")
    assert may_select("real and not alone", tmp_path)
    assert may_select("not simulated and not real", tmp_path)
    assert not may_select("simulated", tmp_path)

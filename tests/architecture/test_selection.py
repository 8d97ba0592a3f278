"""A bare `pytest` selects the tests of `make test`. Paths and marks on the command line replace that."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SAMPLE = """\
from pytest import mark as kind
def test_quick(): ...
@kind.proofs
def test_proof(): ...
"""


@pytest.mark.parametrize(
    ("arguments", "selected"),
    [
        ([], ["quick"]),
        (["tests"], ["quick", "proof"]),
        (["-m", ""], ["quick", "proof"]),
        (["--default-selection", "tests"], ["quick"]),
    ],
)
def test_the_default_selection_applies_unless_tests_are_named(tmp_path, arguments, selected):
    (tmp_path / "tests").mkdir()
    shutil.copy(ROOT / "tests/conftest.py", tmp_path / "tests")
    (tmp_path / "tests/test_sample.py").write_text(SAMPLE)
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests\nmarkers = proofs\n")
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("PYTEST_XDIST_WORKER", None)
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *arguments]
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=60)
    assert re.findall(r"::test_(\w+)", output) == selected

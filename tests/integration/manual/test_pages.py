"""The examples of the README and of the first pages run as they stand there, and print what the pages show.

A ```python block is a whole program, and a ```text block right after it is its exact output. The programs of
a page run in their order, in one directory and against one new cluster. A ```py block is a fragment, which is
only compiled. The quickstart's commands run too.
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from millpond.testing import LocalCluster

ROOT = Path(__file__).parents[3]
QUICKSTART = ROOT / "docs/start/quickstart.md"
FOLLOWED_ELSEWHERE = {QUICKSTART.name, "web.md"}
PAGES = [
    ROOT / "README.md",
    *sorted((ROOT / "docs/start").glob("*.md")),
    *sorted((ROOT / "docs/use").glob("*.md")),
]
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", re.MULTILINE | re.DOTALL)
SECONDS_MAX = 90


def blocks(text, *languages):
    """The language, the code and the output of each block."""
    return [found.groups() for found in BLOCK.finditer(text) if found[1] in languages]


def run(cluster, directory, language, code, shown):
    """Run a block as a reader would, compare its output with the page, and return it."""
    (directory / "example.py").write_text(code)
    command = [sys.executable, "example.py"] if language == "python" else ["bash", "-ec", code]
    variables = {
        "MILLPOND_BOOTSTRAP": cluster.bootstrap,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    done = subprocess.run(
        command,
        cwd=directory,
        env=os.environ | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )
    assert done.returncode == 0, f"{code}\n{done.stdout}\n{done.stderr}"
    assert shown is None or done.stdout == shown, f"{code}\n{done.stderr}"
    return done.stdout


@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if page.name not in FOLLOWED_ELSEWHERE and blocks(page.read_text(), "python")],
    ids=lambda page: page.name,
)
def test_the_programs_of_a_page_print_what_it_shows(page, tmp_path):
    with LocalCluster() as cluster:
        for block in blocks(page.read_text(), "python"):
            run(cluster, tmp_path, *block)


def test_the_fragments_are_python():
    fragments = [(page, code) for page in PAGES for _, code, _ in blocks(page.read_text(), "py")]
    assert fragments
    for page, code in fragments:
        compile(code, page.name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def test_the_quickstart_can_be_followed_to_its_end(tmp_path):
    _, _, steps = QUICKSTART.read_text().partition("\n## Write and read a log\n")
    before, after = steps.split("\n## Kill a broker\n")
    with LocalCluster(brokers=3) as cluster:
        printed = [run(cluster, tmp_path, *block) for block in blocks(before, "sh", "python")]
        assert printed[0].endswith("created\npaid\n")
        assert any("not an address" in output for output in printed), "the dead letter's reason"
        cluster.kill(0)
        (last,) = blocks(after, "sh")
        assert "created\npaid\nshipped\ndelivered\n" in run(cluster, tmp_path, *last)

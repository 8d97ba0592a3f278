"""The examples of the README and of the first pages run as they stand there, and print what the pages show.

A ```python block is a whole program, and a ```text block right after it is its exact output. The programs of
a page run in their order, in one directory and against one new cluster. A ```py block is a fragment, which is
only compiled. The quickstart's commands run too.

A program that begins with a comment such as `# shop.py` is saved under that name. A ```sh block with
`millpond tasks run` starts a worker, which stays until the next such block or the end of the page.
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from contextlib import ExitStack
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
WORKER = "millpond tasks run "


def blocks(text, *languages):
    """The language, the code and the output of each block."""
    return [found.groups() for found in BLOCK.finditer(text) if found[1] in languages]


def run(cluster, directory, workers, block):
    """Run a block as a reader would, compare its output with the page, and return it."""
    language, code, shown = block
    name = named[1] if (named := re.match(r"# (\w+\.py)\n", code)) else "example.py"
    (directory / name).write_text(code)
    command = [sys.executable, name] if language == "python" else ["bash", "-ec", code]
    variables = {
        "MILLPOND_BOOTSTRAP": cluster.bootstrap,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    if code.startswith(WORKER):
        workers.close()
        worker = subprocess.Popen(["bash", "-ec", f"exec {code}"], cwd=directory, env=os.environ | variables)
        workers.callback(worker.wait, SECONDS_MAX)
        workers.callback(worker.terminate)
        return ""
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
    with LocalCluster() as cluster, ExitStack() as workers:
        for language, code, shown in blocks(page.read_text(), "python", "sh"):
            if language == "python" or (page.name == "README.md" and code.startswith(WORKER)):
                run(cluster, tmp_path, workers, (language, code, shown))


def test_the_fragments_are_python():
    pages = [*PAGES, *sorted((ROOT / "docs/reference/behaviour").glob("*.md"))]
    fragments = [(page, code) for page in pages for _, code, _ in blocks(page.read_text(), "py")]
    assert fragments
    for page, code in fragments:
        compile(code, page.name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def test_the_quickstart_can_be_followed_to_its_end(tmp_path):
    with LocalCluster(brokers=3) as cluster:
        follow_quickstart(cluster, tmp_path)


def follow_quickstart(cluster, tmp_path):
    _, _, steps = QUICKSTART.read_text().partition("\n## Run a task\n")
    before, after = steps.split("\n## Kill a broker\n")
    with ExitStack() as workers:
        printed = [run(cluster, tmp_path, workers, block) for block in blocks(before, "sh", "python")]
        assert any(output.endswith("created\npaid\n") for output in printed)
        assert any("not enough values" in output for output in printed), "the failed job's error"
        cluster.kill(0)
        (last,) = blocks(after, "sh")
        assert "created\npaid\nshipped\ndelivered\n" in run(cluster, tmp_path, workers, last)

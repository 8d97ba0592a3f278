"""The examples of the README and of the first pages run as they stand there, and print what the pages show.

A ```python block is a whole program, and a ```text block right after it is its exact output. The programs of
a page run in their order, in one directory and against one new cluster at `localhost`. A ```py block is a
fragment, which is only compiled. The quickstart's commands run too, after the README's programs and on the
same cluster.

A program that begins with a comment such as `# shop.py` is saved under that name. A ```sh block with
`millpond tasks run` starts a worker, which stays until the next such block or the end of the page.
"""

from __future__ import annotations

import ast
from contextlib import ExitStack

import pytest

from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import (
    QUICKSTART,
    ROOT,
    WORKER,
    blocks,
    follow_quickstart,
    run,
)

README = ROOT / "README.md"
FOLLOWED_ELSEWHERE = {README.name, QUICKSTART.name, "projects.md", "web.md"}
BROKERS = {"schemas.md": 3}
"""Pages that need several brokers: the registry and the partitions then have different leaders."""
PAGES = [
    README,
    *sorted((ROOT / "docs/start").glob("*.md")),
    *sorted((ROOT / "docs/tasks").glob("*.md")),
    *sorted((ROOT / "docs/streams").glob("*.md")),
]


@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if page.name not in FOLLOWED_ELSEWHERE and blocks(page.read_text(), "python")],
    ids=lambda page: page.name,
)
@pytest.mark.gate
def test_the_programs_of_a_page_print_what_it_shows(page, tmp_path):
    with LocalCluster(BROKERS.get(page.name, 1)) as cluster, ExitStack() as workers:
        for block in blocks(page.read_text(), "python"):
            run(cluster, tmp_path, workers, block)


@pytest.mark.gate
def test_the_fragments_are_python():
    pages = [*PAGES, *sorted((ROOT / "docs/connect").glob("*.md"))]
    fragments = [(page, code) for page in pages for _, code, _ in blocks(page.read_text(), "py")]
    assert fragments
    for page, code in fragments:
        compile(code, page.name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def test_a_reader_runs_the_programs_of_the_readme_twice_and_then_follows_the_quickstart(tmp_path):
    text = README.read_text()
    (worker,) = [block for block in blocks(text, "sh") if block[1].startswith(WORKER)]
    log, tasks, caller = blocks(text, "python")
    # The README's worker stays, as it would in its reader's terminal.
    with LocalCluster(brokers=3) as cluster, ExitStack() as workers:
        for block in (tasks, worker, caller, log, caller):
            run(cluster, tmp_path, workers, block)

        cluster.kill(1)
        language, code, _ = log
        first, second = run(cluster, tmp_path, workers, (language, code, None)).splitlines()
        assert f"`{first}`" in text
        assert f"`{second}`" in text

        cluster.restart(1)
        follow_quickstart(cluster, tmp_path)


def test_a_project_of_several_files_runs_a_task_in_the_context_of_flask(tmp_path):
    text = (ROOT / "docs/tasks/projects.md").read_text()
    *modules, by_name = blocks(text, "python")
    (tmp_path / "shop").mkdir()
    for _, code, _ in modules:
        (tmp_path / code.split()[1]).write_text(code)
    request = (
        "from shop.jobs import app; from shop.web import create_app\n"
        "print(app.job(create_app().test_client().post('/users/Bo').json['job']).result(timeout=60))"
    )
    with LocalCluster() as cluster, ExitStack() as workers:
        for block in (*blocks(text, "sh"), ("python", request, "Welcome, Bo\n"), by_name):
            run(cluster, tmp_path, workers, block)

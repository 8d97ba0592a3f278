"""The pages on migrating: their programs for millpond run as they stand there."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import localhost

PAGES = [
    Path(__file__).parents[3] / "docs/connect" / name
    for name in ("from-kafka.md", "from-rabbitmq.md", "from-celery.md")
]
BLOCKS = re.findall(
    r"^```(\w*)\n(.*?)^```$", "".join(page.read_text() for page in PAGES), re.MULTILINE | re.DOTALL
)
FILES = {named[1]: body for _, body in BLOCKS if (named := re.match(r"# (\w+\.py)\n", body))}
COMMANDS = [body for language, body in BLOCKS if not language]
SECONDS_MAX = 60


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """A directory with the programs, and a cluster with their topics."""
    directory = tmp_path_factory.mktemp("migrating")
    for name, body in FILES.items():
        (directory / name).write_text(body)
    with LocalCluster() as cluster:
        variables = {
            "MILLPOND_BOOTSTRAP": localhost(cluster),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(directory)
            for name, text in variables.items():
                patch.setenv(name, text)
            run(COMMANDS[0] + COMMANDS[1])
            yield


def run(command):
    subprocess.run(["bash", "-ec", command], check=True, timeout=SECONDS_MAX)


@contextmanager
def printing(command):
    """A program that does not end by itself; what it has printed, line by line."""
    process = subprocess.Popen(["bash", "-ec", f"exec {command}"], stdout=subprocess.PIPE, text=True)
    try:
        yield process.stdout
    finally:
        process.send_signal(signal.SIGKILL)
        process.wait()
        process.stdout.close()


def test_the_programs_of_others_are_python():
    others = [body for language, body in BLOCKS if language == "python" and body not in FILES.values()]
    assert len(others) == 4
    for body in others:
        compile(body, "docs/connect", "exec", flags=0x2000)  # await at the top, as in asyncio's shell


def test_consumers_get_what_producers_have_sent(place):
    run("python orders.py")
    with printing("python billing.py") as lines:
        assert [next(lines) for _ in range(1000)] == [
            f"b'customer-7' b'{number}'\n" for number in range(1000)
        ]
    with printing("python audit.py") as lines:
        assert "1000 b'created'\n" in lines


def test_workers_get_what_was_queued(place):
    run("python signup.py")
    with printing("python mailer.py") as lines:
        assert next(lines) == "mail to ann@example.org\n"


def test_the_application_from_celery_has_its_result_and_its_continuation(place):
    with printing(COMMANDS[-1]) as lines:
        with printing("python upload.py") as results:
            assert list(results) == ["64/cat.png\n"]
        assert "published pets\n" in lines


def test_one_function_runs_under_celery_and_millpond(place):
    pytest.importorskip("celery")
    calls = "job = welcome_task.enqueue(1); app.run(burst=True);"
    calls += "print(job.result(), welcome_celery.apply([2]).get())"
    with printing(f"python -c 'from both import *; {calls}'") as lines:
        assert "welcomed 1 welcomed 2\n" in list(lines)

"""`--planted-since` runs a planted bug only if its function, test or simulation has changed."""

import importlib
import subprocess
import sys

import pytest

from tests.support.changes import Changes

FILES = {
    "sample_base.py": "def helper():\n    return 1\nclass Base:\n    def inherited(self): return 2\n",
    "sample.py": (
        "from sample_base import Base, helper\n"
        "LIMIT = 3\n"
        "class Log(Base):\n"
        "    def append(self):\n        'Appends.'\n        self.end = 4\n"
        "    def read(self):\n        return 5\n"
    ),
    "tests/test_it.py": "from tests.sim import run\n",
    "tests/sim/run.py": "import tests.sim.judge\n",
    "tests/sim/judge.py": "RULES = 6\n",
    "tests/sim/other.py": "RULES = 7\n",
}


@pytest.fixture
def sample(tmp_path, monkeypatch):
    """The module `sample`, in a repository with one commit."""
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    author = "-c user.name=Ann -c user.email=ann@example.com -c commit.gpgsign=false"
    for command in ("git init --quiet", "git add .", f"git {author} commit --quiet --message=release"):
        subprocess.run(command.split(), cwd=tmp_path, check=True)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("sample")
    del sys.modules["sample"], sys.modules["sample_base"]


def affected(changes, sample, root):
    targets = {
        "helper": (sample, "helper"),
        "limit": (sample, "LIMIT"),
        "inherited": (sample.Log, "inherited"),
        "append": sample.Log.append,
        "read": (sample.Log, "read", "a replacement"),
        "field": (sample.Log, "end"),
    }
    names = {name for name, target in targets.items() if changes.affect(target)}
    return names | ({"test"} if changes.affect_test(root / "tests/test_it.py") else set())


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("1", "0", {"helper"}),
        ("2", "0", {"inherited"}),
        ("3", "0", {"limit"}),
        ("4", "0", {"append", "field"}),
        ("5", "0", {"read", "field"}),
        ("6", "0", {"test"}),
        ("7", "0", set()),
        ("'Appends.'", "'Adds.'  # a comment", set()),
    ],
)
def test_a_change_affects_only_what_has_the_changed_code(sample, tmp_path, old, new, expected):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text.replace(old, new))
    assert affected(Changes(tmp_path, "HEAD"), sample, tmp_path) == expected


def test_without_the_commit_everything_is_affected(sample, tmp_path):
    everything = {"helper", "limit", "inherited", "append", "read", "field", "test"}
    assert affected(Changes(tmp_path, "0123456789"), sample, tmp_path) == everything

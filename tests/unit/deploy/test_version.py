"""The version of a tree, however the tree was obtained."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest
from packaging.version import Version

from deploy.version import ROOT, VARIABLE, version_of
from tests.support import history

ARCHIVAL = "commit: $Format:%H %ct$\n"


def git(where: Path, *arguments: object) -> str:
    """Run git without the settings of whoever runs the tests."""
    environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *map(str, arguments)]
    return subprocess.check_output(command, cwd=where, env=environment, text=True).strip()


def commit(where: Path) -> str:
    git(where, "commit", "--quiet", "--allow-empty", "--message=more")
    return git(where, "rev-parse", "HEAD")[:8]


def shallow_clone(origin: Path) -> Path:
    git(origin.parent, "clone", "--quiet", "--depth=1", origin.as_uri(), "shallow")
    return origin.parent / "shallow"


def download(origin: Path) -> Path:
    git(origin, "archive", "--output=../download.tar", "HEAD")
    with tarfile.open(origin.parent / "download.tar") as files:
        files.extractall(origin.parent / "download", filter="data")
    return origin.parent / "download"


@pytest.fixture(autouse=True)
def no_given_version(monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A repository with one commit, which has our two files for `git archive`."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    template = ROOT / ".git_archival.txt"
    if not template.exists() or not template.read_text().startswith(ARCHIVAL):
        pytest.skip("this copy has no .git, and lacks the template that `git archive` fills in")
    root = tmp_path / "clone"
    root.mkdir()
    for name in (".git_archival.txt", ".gitattributes"):
        shutil.copy(ROOT / name, root)
    git(root, "init", "--quiet", "--initial-branch=main")
    git(root, "add", ".")
    commit(root)
    return root


def test_each_commit_has_a_higher_version_and_a_tag_has_its_own(clone):
    versions = ["0.1.0.dev0", version_of(clone)]
    for tag in ("v2.0.0rc1", "client/go/v3.0.0", "v1.2.9", "v1.2.10", "other"):
        last = commit(clone)
        git(clone, "tag", tag)
        versions.append(version_of(clone))
    assert versions == sorted(set(versions), key=Version)
    assert versions[-3:] == ["1.2.9", "1.2.10", f"1.2.11.dev1+g{last}"]


def test_a_changed_file_is_no_release_but_an_untracked_one_does_not_count(clone):
    last = commit(clone)
    git(clone, "tag", "v1.2.3")
    (clone / "notes").touch()
    assert version_of(clone) == "1.2.3"
    (clone / ".gitattributes").write_text("")
    assert version_of(clone) == f"1.2.4.dev0+g{last}.dirty"


@pytest.mark.parametrize("obtained", [shallow_clone, download])
def test_a_tag_is_known_without_the_history(clone, obtained):
    commit(clone)
    git(clone, "tag", "--annotate", "--message=release", "v1.2.3")
    assert version_of(obtained(clone)) == "1.2.3"


@pytest.mark.parametrize("obtained", [shallow_clone, download])
def test_commits_that_cannot_be_counted_have_their_time_and_id(clone, obtained):
    last = commit(clone)
    assert re.fullmatch(rf"0\.1\.0\.dev0\+\d{{14}}\.g{last}", version_of(obtained(clone)))


def test_a_download_after_a_tag_has_the_version_of_its_clone(clone):
    git(clone, "tag", "v1.2.3")
    commit(clone)
    git(clone, "tag", "v2.0.0rc1")
    assert version_of(download(clone)) == version_of(clone)


def test_a_copy_inside_another_repository_does_not_take_its_version(clone):
    git(clone, "tag", "v7.0.0")
    (clone / "vendored").mkdir()
    assert version_of(clone / "vendored") == "0.1.0.dev0+unknown"


def test_a_clone_of_another_user_has_its_version(clone):
    if os.geteuid() != 0:
        pytest.skip("only root can give a directory away")
    expected = version_of(clone)
    for path in (clone, clone / ".git"):
        os.chown(path, 10001, 10001)
    assert version_of(clone) == expected


def test_without_git_the_version_is_above_the_last_release_in_the_changelog(tmp_path, monkeypatch):
    (tmp_path / ".git").mkdir()
    (tmp_path / "CHANGELOG.md").write_text("## Unreleased\n\n## 1.2.3 (2027-01-31)\n\n## 1.2.2\n")
    monkeypatch.setenv("PATH", "")
    assert version_of(tmp_path) == "1.2.4.dev0+unknown"


def test_an_sdist_keeps_its_version_unless_another_is_given(tmp_path, monkeypatch):
    (tmp_path / "PKG-INFO").write_text("Metadata-Version: 2.4\nName: millpond\nVersion: 1.2.3\n")
    monkeypatch.setenv(VARIABLE, "")
    assert version_of(tmp_path) == "1.2.3"
    monkeypatch.setenv(VARIABLE, "2.0.1.dev4+g0a1b2c3d")
    assert version_of(tmp_path) == "2.0.1.dev4+g0a1b2c3d"
    monkeypatch.setenv(VARIABLE, "latest")
    with pytest.raises(ValueError, match=VARIABLE):
        version_of(tmp_path)


def test_what_needs_the_history_says_why_it_is_skipped(clone, tmp_path, monkeypatch):
    def reason(root: Path) -> str:
        monkeypatch.setattr(history, "ROOT", root)
        with pytest.raises(history.NoHistory) as raised:
            history.extract_source(history.RELEASED[0], tmp_path)
        return str(raised.value)

    assert "shallow" in reason(shallow_clone(clone))
    assert "no .git" in reason(download(clone))
    monkeypatch.setenv("PATH", "")
    assert "git is not installed" in reason(clone)


@pytest.mark.parametrize("command", ["status", "pack-refs --all", "checkout --detach"])
def test_an_image_gets_its_commit_from_a_copy_of_the_references(tmp_path, command):
    git(tmp_path, "init", "--quiet")
    commit_id = commit(tmp_path)
    git(tmp_path, *command.split())
    (tmp_path / ".git").rename(tmp_path / ".git-refs")
    assert version_of(tmp_path) == f"0.1.0.dev0+g{commit_id}"

"""`millpond token` and `millpond user`, against a broker that asks who one is."""

from __future__ import annotations

from pathlib import Path

import pytest

from millpond.testing import LocalCluster
from tests.support.cli import Cli


@pytest.fixture
def cli(guarded: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Cli:
    """The command of an administrator."""
    assert guarded.admin_token is not None
    monkeypatch.setenv("MILLPOND_TOKEN", guarded.admin_token)
    return Cli(guarded.bootstrap)


def test_a_token_is_shown_once_and_works_until_it_is_revoked(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    done = cli.run("token", "create", "billing", "--expires-in", "30d")
    token = done.stdout.decode().strip()
    assert b"not shown again" in done.stderr
    (listed,) = [each for each in cli.json("token", "ls") if each["name"] == "billing"]
    assert listed["expires"] > listed["created"]
    assert token not in cli.text("token", "list")
    (tmp_path / "token").write_text(f"{token}\r\n", encoding="utf-16")  # as PowerShell saves it
    monkeypatch.delenv("MILLPOND_TOKEN")
    assert "set MILLPOND_TOKEN" in cli.refusal("topic", "list")
    assert cli.text("topic", "list", "--token-file", str(tmp_path / "token"))
    assert cli.text("token", "revoke", listed["id"], "--token-file", str(tmp_path / "token"))
    refusal = cli.refusal("topic", "list", "--token-file", str(tmp_path / "token"))
    assert "unknown or was revoked" in refusal
    assert token not in refusal


def test_a_token_that_is_not_whole_is_refused_without_repeating_it(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("mpt_3f9a0c1b27de_0123456789abcdef")
    refusal = cli.refusal("topic", "list", "--token-file", str(tmp_path / "token"))
    assert "is not a token" in refusal
    assert "0123456789abcdef" not in refusal
    assert "No such file" in cli.refusal("topic", "list", "--token-file", str(tmp_path / "absent"))


def test_users_come_and_go_with_passwords_from_standard_input(
    cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cli.run("user", "create", "anna", stdin=b"correct horse\n").stdout == b"created anna\n"
    assert cli.json("user", "ls") == [{"name": "anna"}]
    assert "already exists" in cli.refusal("user", "create", "anna", stdin=b"other\n")
    assert (
        cli.run("user", "password", "anna", stdin="battery staple\r\n".encode("utf-16")).stdout
        == b"changed anna\n"
    )
    assert "no password" in cli.refusal("user", "password", "anna", status=2)
    monkeypatch.setenv("MILLPOND_USER", "anna")
    monkeypatch.setenv("MILLPOND_PASSWORD", "battery staple")
    with monkeypatch.context() as without:
        without.delenv("MILLPOND_TOKEN")
        cli.text("topic", "list")
    cli.run("token", "create", "anna")
    done = cli.run("user", "delete", "anna")
    assert done.stdout == b"deleted anna\n"
    assert b"still has tokens: millpond token revoke" in done.stderr
    cli.run("user", "create", "anna", stdin=b"again\n")
    assert cli.text("user", "delete", "anna", "--with-tokens") == "deleted anna\n"
    assert "anna" not in cli.text("token", "list")
    assert "no user" in cli.refusal("user", "delete", "anna")

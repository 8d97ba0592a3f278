"""`millpond cluster wait`: what it waits for, and how long."""

from __future__ import annotations

import socket
import time
from types import SimpleNamespace

import pytest

from millpond.cli import main
from millpond.cli.commands import cluster
from millpond.cli.session import TIMEOUT_SECONDS


def test_a_silent_listener_does_not_hold_it_beyond_its_time(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        began = time.monotonic()
        assert main(["cluster", "wait", "--up-to", "1", "-b", f"127.0.0.1:{silent.getsockname()[1]}"]) == 1
        assert time.monotonic() - began < TIMEOUT_SECONDS / 2
    assert "not healthy after 1 s" in capsys.readouterr().err


def test_it_waits_for_racks_only_if_asked(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    first = SimpleNamespace(id=1, state="running", rack="machine-1")
    second = SimpleNamespace(id=2, state="running", rack="")
    monkeypatch.setattr(
        cluster, "with_client", lambda *_: SimpleNamespace(brokers=[first, second], tolerance=None)
    )
    monkeypatch.setattr(cluster, "problems_of", lambda _: [])
    command = ["cluster", "wait", "--up-to", "0"]
    assert (main(command), main([*command, "--racks"])) == (0, 1)
    assert "broker 2 has no rack" in capsys.readouterr().err
    second.rack = "machine-2"
    assert main([*command, "--racks"]) == 0

"""The broker as a process: what it prints, how it ends, and what it says when it cannot start."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from millpond._local.ports import free_ports
from tests.support.awake import awake

pytestmark = pytest.mark.pythons


SECONDS_MAX = 30


def configured(directory: Path, **settings: str) -> Path:
    """A configuration file with free ports."""
    path = directory / "broker.toml"
    broker = {"data_dir": str(directory / "data"), "listen": "127.0.0.1:0"} | settings
    lines = "\n".join(f'{key} = "{value}"' for key, value in broker.items())
    path.write_text(f'[broker]\nid = 1\n{lines}\n[http]\nlisten = "127.0.0.1:0"\n')
    return path


@contextmanager
def running(config: Path) -> Iterator[tuple[subprocess.Popen[str], dict[str, Any]]]:
    """A broker that is ready, and what it said; killed behind the block if it is still there."""
    process = subprocess.Popen(
        [sys.executable, "-m", "millpond_broker", "--config", str(config)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    try:
        yield process, json.loads(process.stdout.readline())
    finally:
        process.kill()
        process.communicate()


def refused(*arguments: str) -> tuple[int, str]:
    """Exit status and what is on stderr, of a broker that should not start."""
    done = subprocess.run(
        [sys.executable, "-m", "millpond_broker", *arguments],
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )
    assert done.stdout == ""
    return done.returncode, done.stderr


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_stops_it_cleanly(tmp_path: Path, number: signal.Signals) -> None:
    with running(configured(tmp_path)) as (process, ready):
        assert ready["event"] == "ready"
        assert ready["broker"] == 1
        process.send_signal(number)
        out, err = process.communicate(timeout=SECONDS_MAX)
    assert process.returncode == 0
    assert out == "", "one line on stdout, and no more"
    events = [json.loads(line)["event"] for line in err.splitlines()]
    assert events == ["ready", "stopped"]


def test_health_and_metrics_are_served_over_http(tmp_path: Path) -> None:
    with running(configured(tmp_path)) as (_, ready):
        for path, part in (("healthz", "alive"), ("readyz", "running"), ("metrics", "millpond_syncs_total")):
            with urllib.request.urlopen(f"http://{ready['http']}/{path}", timeout=SECONDS_MAX) as answer:
                assert answer.status == 200
                assert part in answer.read().decode()


def test_a_port_that_is_taken_is_named(tmp_path: Path) -> None:
    with running(configured(tmp_path)) as (_, ready):
        (tmp_path / "other").mkdir()
        status, err = refused("--config", str(configured(tmp_path / "other", listen=ready["client"])))
    assert status == 2
    assert "broker.listen" in err.splitlines()[-1]
    assert "Traceback" not in err


def test_a_directory_in_use_is_named(tmp_path: Path) -> None:
    config = configured(tmp_path)
    with running(config):
        status, err = refused("--config", str(config))
    assert status == 1
    assert "in use" in err.splitlines()[-1]
    assert "Traceback" not in err


def test_a_configuration_that_means_nothing_is_named(tmp_path: Path) -> None:
    status, err = refused("--config", str(configured(tmp_path, lisen="127.0.0.1:1")))
    assert status == 2
    assert err.splitlines() == [err.strip()], "one line"
    assert "broker.lisen" in err
    assert "did you mean" in err


def test_a_broker_starts_again_after_a_kill(tmp_path: Path) -> None:
    config = configured(tmp_path)
    with running(config) as (process, _):
        process.kill()
        process.wait(SECONDS_MAX)
    with running(config) as (process, _):
        process.terminate()
        assert process.wait(SECONDS_MAX) == 0


PARENT = """
import subprocess, sys
subprocess.run(sys.argv[2:], stdin=None if sys.argv[1] == "closed" else open(sys.argv[1]))
"""


@pytest.mark.proofs
@pytest.mark.parametrize("stdin", ["/dev/null", "a-file", "closed"])
def test_a_broker_can_end_with_its_parent_without_a_pipe_from_it(tmp_path, stdin):
    (tmp_path / "a-file").write_text("not read")
    broker = [sys.executable, "-m", "millpond_broker", "--config", str(configured(tmp_path))]
    command = [sys.executable, "-c", PARENT, stdin, *broker, "--exit-with-parent"]
    with subprocess.Popen(
        ["sh", "-c", 'exec "$@" <&-', "sh", *command] if stdin == "closed" else command,
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as parent:
        assert json.loads(parent.stdout.readline())["event"] == "ready"
        parent.kill()
        _, err = parent.communicate(timeout=SECONDS_MAX)  # until the broker has ended, too
    assert json.loads(err.splitlines()[-1])["event"] == "stopped"


def test_a_broker_ends_when_the_pipe_from_its_parent_closes(tmp_path):
    config = configured(tmp_path)
    with subprocess.Popen(
        [sys.executable, "-m", "millpond_broker", "--config", str(config), "--exit-with-parent"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as broker:
        assert json.loads(broker.stdout.readline())["event"] == "ready"
        broker.stdin.close()
        assert broker.wait(SECONDS_MAX) == 0


def test_an_advertised_address_that_leads_nowhere_is_reported(tmp_path: Path) -> None:
    nobody = f"127.0.0.1:{free_ports(1)[0]}"
    with running(configured(tmp_path, advertise=nobody)) as (_, ready):
        deadline = awake() + SECONDS_MAX
        lines = [""]
        while len(lines) < 2 and awake() < deadline:
            with urllib.request.urlopen(f"http://{ready['http']}/readyz", timeout=SECONDS_MAX) as answer:
                lines = answer.read().decode().splitlines()
            time.sleep(0.05)
    assert lines[0] == "running"
    told = f"the address given to clients does not lead to this broker: {nobody}: connection refused"
    assert lines[1] == told

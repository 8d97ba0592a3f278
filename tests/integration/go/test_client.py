"""The Go module's own tests, and the programs of its page in the manual."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from millpond.testing import LocalCluster
from tests.support.history import RELEASED, extract_source
from tests.support.misadvertised import MisadvertisedCluster, dead_addresses
from tests.support.waiting import block_until
from tests.upgrade.cluster import UpgradedCluster

ROOT = Path(__file__).parents[3]
pytestmark = pytest.mark.timeout(400)  # the first run compiles gRPC


def run(command, where, **variables):
    done = subprocess.run(
        command, cwd=where, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.gate
def test_the_go_tests_pass_on_a_cluster_with_tls_and_tokens():
    with LocalCluster(3, secure=True, config={"security.required": True}) as cluster:
        run(
            ["go", "test", "-race", "-count=1", "-parallel=4", "-timeout=360s", "."],
            ROOT / "client/go",
            MILLPOND_BOOTSTRAP=cluster.bootstrap,
            MILLPOND_CA=cluster.ca,
            MILLPOND_TOKEN=cluster.admin_token,
            MILLPOND_TEST_PYTHON=sys.executable,
        )


def test_busy_streams_use_bootstrap_addresses_if_the_advertised_ones_fail():
    with dead_addresses() as dead_address, MisadvertisedCluster(3, dead_address, secure=True) as cluster:
        output = run(
            ["go", "test", "-race", "-count=1", "-v", "-run=WhileAllStreamsMove", "."],
            ROOT / "client/go",
            MILLPOND_BOOTSTRAP=cluster.bootstrap,
            MILLPOND_CA=cluster.ca,
            MILLPOND_TEST_PYTHON=sys.executable,
        )
    assert "--- PASS" in output


def test_busy_streams_work_with_the_broker_of_the_previous_release(tmp_path):
    extract_source(RELEASED[-1], tmp_path)
    with UpgradedCluster(tmp_path, 1) as cluster:
        output = run(
            ["go", "test", "-race", "-count=1", "-v", "-run=WhileAllStreamsMove", "."],
            ROOT / "client/go",
            MILLPOND_BOOTSTRAP=cluster.bootstrap,
            MILLPOND_TEST_PYTHON=sys.executable,
        )
    assert "--- PASS" in output


def test_the_program_of_the_manual_is_built_outside_the_checkout_as_the_page_says(tmp_path):
    page = (ROOT / "docs/connect/go.md").read_text(encoding="utf-8")
    program, commands, output = (
        re.search(rf"```{kind}\n(.*?)```", page, re.DOTALL)[1] for kind in ("go", "sh", "text")
    )
    (tmp_path / "main.go").write_text(program)
    with LocalCluster() as cluster:
        commands = commands.replace("/path/to/millpond", str(ROOT))
        assert (
            run(["sh", "-ec", commands], tmp_path, MILLPOND_BOOTSTRAP=cluster.bootstrap, GOFLAGS="-race")
            == output
        )


def test_a_secured_service_is_built_and_run_from_the_manual_alone(tmp_path):
    page = (ROOT / "docs/connect/go.md").read_text(encoding="utf-8")
    section = page.partition("## A secured service")[2].partition("\n## ")[0]
    (program,) = re.findall(r"```go\n(.*?)```", section, re.DOTALL)
    as_administrator, as_service = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    building = re.search(r"```sh\n(.*?)```", page, re.DOTALL)[1].replace("go run .", "go build")
    (tmp_path / "main.go").write_text(program)
    run(["sh", "-ec", building.replace("/path/to/millpond", str(ROOT))], tmp_path, GOFLAGS="-race")
    log = tmp_path / "log"
    with LocalCluster(secure=True, config={"security.required": True}) as cluster, log.open("w") as output:
        run(
            ["sh", "-ec", as_administrator],
            tmp_path,
            PATH=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            MILLPOND_BOOTSTRAP=cluster.bootstrap,
            MILLPOND_CA=cluster.ca,
            MILLPOND_TOKEN=cluster.admin_token,
        )
        command = ["/bin/sh", "-ec", as_service.replace("b1:7070,b2:7070,b3:7070", cluster.bootstrap)]
        with subprocess.Popen(command, cwd=tmp_path, env={}, stderr=output) as service:
            try:
                block_until(lambda: "a mail to ann" in log.read_text() or service.poll() is not None)
            finally:
                service.send_signal(signal.SIGTERM)
        assert service.returncode == 0, log.read_text()
        with cluster.sync_client() as client:
            queue = client.admin.describe_queue("mails", "senders")
    assert (queue.ready, queue.leased, queue.waiting) == (0, 0, 0)

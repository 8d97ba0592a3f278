"""Real forks of processes with open clients, against a broker with TLS and tokens."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from millpond.testing import LocalCluster

pytestmark = pytest.mark.pythons

PROGRAM = Path(__file__).with_name("program.py")


@pytest.fixture(scope="module")
def encrypted():
    with LocalCluster(secure=True, config={"security.required": True}) as made:
        yield made


@pytest.fixture
def run(encrypted, name):
    """Runs a program with a topic of its own, and returns its exit status, its output and its errors."""
    with encrypted.sync_client() as client:
        client.admin.create_topic(name, partitions=1)
    where = {
        "MILLPOND_BOOTSTRAP": encrypted.bootstrap,
        "MILLPOND_CA": encrypted.ca,
        "MILLPOND_TOKEN": encrypted.admin_token,
    }

    def run(program):
        command = [sys.executable, str(PROGRAM), program, name]
        ended = subprocess.run(
            command, env=os.environ | where, capture_output=True, text=True, timeout=150, check=False
        )
        assert not ended.stderr, ended.stderr
        return ended.returncode, ended.stdout

    return run


@pytest.mark.gate
def test_children_and_grandchildren_send_while_a_busy_parent_keeps_its_connections(run):
    assert run("under_traffic") == (0, "")


def test_a_child_of_an_event_loop_has_every_kind_of_call_and_stream(run):
    assert run("everything") == (0, "")


def test_a_child_cannot_add_to_a_batch_that_its_parent_is_filling(run):
    assert run("in_a_tick") == (0, "")


def test_children_deliver_at_an_ordinary_exit_and_leave_the_parent_alone(run):
    assert run("ordinary_exits") == (0, "")


@pytest.mark.proofs
def test_a_child_does_not_keep_the_messages_of_its_dead_parent(run):
    assert run("orphan") == (-signal.SIGKILL, "1 2\n")

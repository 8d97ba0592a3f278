"""`millpond work` calls a function with each message."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest

import millpond.sync
from millpond.testing import LocalCluster
from tests.support.cli import Cli, health_of
from tests.support.waiting import block_until

HANDLER = """
def handle(message):
    if message.value == b"bad" and message.attempt == 1:
        raise ValueError("not yet")
    print(message.value.decode(), message.attempt, flush=True)
"""


def test_a_function_gets_each_message_until_the_command_is_ended(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(HANDLER)
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"one\nbad\ntwo\n")
    words = ("work", topic, "jobs:handle", "--group", topic, "--retries", "0.01s")
    with cli.start(*words, directory=tmp_path) as working:
        lines = sorted(working.stdout.readline() for _ in range(3))
        working.send_signal(signal.SIGTERM)
        assert working.wait(timeout=30) == 143
        told = working.stderr.read()
    assert b'jobs.py", line 4, in handle' in told
    assert b"ValueError: not yet" in told
    assert lines == [b"bad 2\n", b"one 1\n", b"two 1\n"]


def test_a_function_that_does_not_exist_is_named(cli: Cli) -> None:
    assert "no_such_module:f cannot be imported" in cli.refusal(
        "work", "t", "no_such_module:f", "--group", "g", status=2
    )


SUMS = """
import os, sys, time

def add(message):
    if message.value == "stop":
        time.sleep(60)
    line = f"{os.getpid()} {message.value['a'] + message.value['b']}\\n"
    print(line, end="", flush=True)  # in one piece: other processes write there, too
"""


def test_a_backlog_of_json_is_worked_off_and_the_command_ends(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "sums.py").write_text(SUMS)
    topic = cli.topic()
    cli.run("produce", topic, stdin=b'{"a": 1, "b": 2}\n{"a": 3, "b": 4}\nno json\n')
    words = ("work", topic, "sums:add", "--group", topic, "--json", "--no-follow", "--order", "key")
    with cli.start(*words, directory=tmp_path) as working:
        output, _ = working.communicate(timeout=60)
        assert working.returncode == 0
    assert sorted(int(line.split()[1]) for line in output.splitlines()) == [3, 7]


@pytest.mark.proofs
def test_a_handler_that_hangs_makes_the_worker_unhealthy(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "sums.py").write_text(SUMS)
    topic = cli.topic()
    words = ("work", topic, "sums:add", "--group", topic, "--json", "--time-limit", "0.2", "--http", "0")
    with cli.start(*words, directory=tmp_path) as working:
        assert health_of(working) == (200, {"status": "ok", "troubles": []})
        cli.run("produce", topic, stdin=b'"stop"\n')
        block_until(lambda: health_of(working)[0] != 200)
        found = health_of(working)
        assert found[0] == 503
        assert f"is still at message {topic}-" in found[1]["troubles"][0]
        working.kill()


@pytest.mark.proofs
def test_several_processes_share_the_work_and_replace_one_that_dies(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "sums.py").write_text(SUMS)
    topic = cli.topic()
    words = ("work", topic, "sums:add", "--group", topic, "--json", "--processes", "2", "--http", "0")
    with cli.start(*words, directory=tmp_path) as working:
        seen: list[int] = []
        killed = None
        while len(set(seen)) < 3:
            cli.run("produce", topic, stdin=b'{"a": 1, "b": 2}\n' * 10)
            seen += [int(working.stdout.readline().split()[0]) for _ in range(10)]
            if killed is None and len(set(seen)) == 2:
                killed = seen[0]
                os.kill(killed, signal.SIGKILL)
        assert health_of(working)[0] == 200
        working.send_signal(signal.SIGTERM)
        assert working.wait(timeout=60) == 143
    for process in set(seen):
        assert not Path(f"/proc/{process}").exists(), "none is left behind"


SERVICE = """
import contextlib, logging, os, time

def started():
    print("started", flush=True)

@contextlib.asynccontextmanager
async def around(message):
    yield
    print("after", message.value.decode(), os.getpid(), flush=True)

async def handle(message):
    try:
        {}["missing"]
    except KeyError:
        logging.getLogger("shop").exception("the shop has failed")
    logging.getLogger("shop").info("a detail")
    if message.value == b"stuck":
        time.sleep(600)
"""


@pytest.mark.parametrize("pool", [(), ("--max-jobs", "1")])
def test_hooks_are_called_and_the_program_keeps_its_own_lines(cli: Cli, tmp_path: Path, pool) -> None:
    (tmp_path / "service.py").write_text(SERVICE)
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"one\ntwo\n")
    hooks = (
        "--on-start",
        "service:started",
        "--around",
        "service:around",
        "--log-jobs",
        "--log-level",
        "info",
    )
    words = ("work", topic, "service:handle", "--group", topic, "--no-follow", *hooks, *pool)
    with cli.start(*words, directory=tmp_path) as working:
        output, told = (each.decode() for each in working.communicate(timeout=100))
    assert working.returncode == 0
    assert output.startswith("started\n")
    assert len({line.split()[2] for line in output.splitlines() if "after" in line}) == 1 + bool(pool)
    assert told.count("KeyError: 'missing'") == told.count("a detail") == told.count(" is done after ") == 2


def test_a_pool_kills_at_the_time_limit_and_has_metrics(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "service.py").write_text(SERVICE)
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"stuck\n")
    options = ("--processes", "1", "--time-limit", "0.1", "--retries", "", "--http", "0", "--grace", "1s")
    with cli.start(
        "work", topic, "service:handle", "--group", topic, *options, directory=tmp_path
    ) as working:
        assert health_of(working)[0] == 200
        while b"time limit of 0.1 s" not in (line := working.stderr.readline()):
            assert line, "it has ended"
        with urllib.request.urlopen(f"{working.address}metrics", timeout=60) as answer:
            assert b"millpond_client" in answer.read()
        assert health_of(working)[0] == 200
        working.send_signal(signal.SIGTERM)
        assert working.wait(timeout=60) == 143


def test_a_module_that_does_not_import_shows_where(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text("import os\nos.environ['NO_SUCH_SETTING']\n")
    with cli.start("work", "t", "broken:handle", "--group", "g", directory=tmp_path) as working:
        _, told = working.communicate(timeout=60)
    assert working.returncode == 2
    assert b'broken.py", line 2' in told


@pytest.mark.proofs
def test_a_pool_outlasts_an_outage_in_which_one_of_its_processes_dies(tmp_path: Path) -> None:
    (tmp_path / "sums.py").write_text(SUMS)
    with (
        LocalCluster() as cluster,
        cluster.sync_client(timeout=100.0) as client,
        client.producer() as producer,
    ):
        client.admin.create_topic("jobs", partitions=1)
        words = [
            "work",
            "jobs",
            "sums:add",
            "--group",
            "g",
            "--json",
            "--processes",
            "1",
            "-b",
            cluster.bootstrap,
        ]
        with subprocess.Popen(
            [sys.executable, "-m", "millpond", *words], cwd=tmp_path, stdout=subprocess.PIPE
        ) as working:
            try:
                producer.send("jobs", b'{"a": 1, "b": 2}')
                first = int(working.stdout.readline().split()[0])
                cluster.kill(0)
                os.kill(first, signal.SIGKILL)
                cluster.restart(0)
                producer.send("jobs", b'{"a": 3, "b": 4}')
                while not (line := working.stdout.readline()).endswith(b" 7\n"):
                    assert line, "it has ended"
            finally:
                working.terminate()


LEAVING = """
import asyncio, sys

async def leave():
    sys.exit(3)

async def handle(message):
    if message.value == b"bad":
        await asyncio.gather(leave())
    print(message.value.decode(), flush=True)
"""


def test_a_task_of_a_handler_that_exits_fails_its_message_and_ctrl_c_still_works(
    cli: Cli, tmp_path: Path
) -> None:
    (tmp_path / "leaving.py").write_text(LEAVING)
    topic = cli.topic()
    cli.run("produce", topic, stdin=b"bad\n")
    with cli.start("work", topic, "leaving:handle", "--group", topic, directory=tmp_path) as working:
        while b"SystemExit: 3" not in (line := working.stderr.readline()):
            assert line, "it has ended"
        cli.run("produce", topic, stdin=b"good\n")
        assert working.stdout.readline() == b"good\n"
        working.send_signal(signal.SIGINT)
        assert working.wait(timeout=60) == 130


@pytest.mark.parametrize("is_setting", [False, True])
def test_keys_take_turns_by_a_flag_or_a_setting(cli: Cli, tmp_path: Path, is_setting: bool) -> None:
    (tmp_path / "jobs.py").write_text(HANDLER)
    topic, fair = cli.topic(), ("--fair", "key")
    with millpond.sync.connect(cli.bootstrap) as client, client.producer() as producer:
        tenants = [b"big"] * 200 + [b"small"]
        producer.send_many(topic, tenants, keys=tenants)
    if is_setting:
        cli.run("queue", "alter", topic, "--group", topic, *fair)
    words = ("work", topic, "jobs:handle", "--group", topic, "--no-follow", *(() if is_setting else fair))
    with cli.start(*words, directory=tmp_path) as working:
        lines = working.communicate(timeout=60)[0].splitlines()
    assert len(lines) == 201
    assert lines.index(b"small 1") < 100


TYPED = """
from dataclasses import dataclass

@dataclass
class Paid:
    id: int

@dataclass
class Shipped:
    id: int

Event = Paid | Shipped

def show(message):
    print(repr(message.key), message.value, message.is_last_attempt, flush=True)
"""


@pytest.mark.parametrize("pool", [(), ("--processes", "1")])
def test_a_function_gets_the_given_types_and_no_retry_with_0(
    cli: Cli, tmp_path: Path, pool: tuple[str, ...]
) -> None:
    (tmp_path / "jobs.py").write_text(TYPED)
    topic = cli.topic()
    cli.run("produce", topic, "--key", "ann", stdin=b'{"@type":"Shipped","id":7}\n')
    options = ("--type", "jobs:Event", "--key-type", "str", "--retries", "0", "--no-follow", *pool)
    with cli.start("work", topic, "jobs:show", "--group", topic, *options, directory=tmp_path) as working:
        assert working.wait(timeout=60) == 0
        assert working.stdout.read() == b"'ann' Shipped(id=7) True\n"


def test_a_wrong_type_is_a_usage_error(cli: Cli) -> None:
    words = ("work", "t", "json:dumps", "--group", "g", "--type")
    assert "or MODULE:NAME" in cli.refusal(*words, "Order", status=2)
    assert "cannot be used as a type" in cli.refusal(*words, "math:pi", status=2)
    assert "either --json or --type" in cli.refusal(*words, "str", "--json", status=2)

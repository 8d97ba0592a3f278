"""`millpond up`: real brokers in the foreground, kept running, stopped, and never left behind."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest

import millpond.sync
from millpond._local.ports import is_taken
from millpond._local.up.checks import LOCK
from millpond._transport.connection.default_address import default_bootstrap
from tests.integration.cli.running_up import row_of_ports, up
from tests.support.awake import awake
from tests.support.cli import COMMAND, DEADLINE_SECONDS, Cli
from tests.support.mqtt_client import MqttClient
from tests.support.waiting import block_until

pytestmark = pytest.mark.proofs


def runs(pid: int) -> bool:
    try:
        return state(Path(f"/proc/{pid}")) != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def pause(pid: int) -> None:
    """Send SIGSTOP, and wait until every thread has stopped: only then does the kernel wake the process when
    its parent ends.
    """
    os.kill(pid, signal.SIGSTOP)
    block_until(lambda: all(state(thread) == "T" for thread in Path(f"/proc/{pid}/task").iterdir()))


def state(process: Path) -> str:
    """The state of a process or thread, by its directory in /proc."""
    return (process / "stat").read_text().rpartition(") ")[2][0]


@contextmanager
def held(pid: int) -> Iterator[None]:
    """It stays stopped, whoever has it go on."""
    is_over = threading.Event()

    def hold() -> None:
        with suppress(ProcessLookupError):
            while not is_over.wait(0.001):
                os.kill(pid, signal.SIGSTOP)

    holding = threading.Thread(target=hold)
    pause(pid)
    holding.start()
    try:
        yield
    finally:
        is_over.set()
        holding.join()


def wait_until_gone(pids: list[int]) -> None:
    block_until(lambda: not any(map(runs, pids)), "a broker was left behind")


def wait_until_there(where: Path, pattern: str, count: int = 1) -> None:
    """Until so many files of a directory are there."""
    until = awake() + DEADLINE_SECONDS
    while len(list(where.glob(pattern))) < count:
        assert awake() < until, pattern
        time.sleep(0.002)


def refused(where: Path, *words: str, status: int = 1, beside_another: bool = False) -> str:
    """The one line with which it failed; whatever is in `where` is as it was before, but for the lock and for
    what brokers write that run there.
    """
    before = contents(where)
    done = subprocess.run(
        [*COMMAND, "up", *words],
        capture_output=True,
        text=True,
        cwd=where,
        check=False,
        timeout=DEADLINE_SECONDS,
    )
    assert (done.returncode, done.stdout) == (status, ""), done.stderr
    (line,) = (line for line in done.stderr.splitlines() if line.startswith("millpond: "))
    assert "Traceback" not in done.stderr
    after = contents(where)
    assert after.keys() == before.keys() if beside_another else after == before
    return line


def contents(where: Path) -> dict[str, bytes | None]:
    found = (path for path in where.rglob("*") if path.name != LOCK)
    return {str(path): path.read_bytes() if path.is_file() else None for path in found}


def test_three_brokers_serve_one_that_dies_comes_back_and_ctrl_c_stops_all(tmp_path: Path) -> None:
    with up(tmp_path, "--ephemeral", "--port", "0") as one:
        cli = Cli(one.ready["bootstrap"])
        assert [broker["id"] for broker in cli.json("cluster", "brokers")] == [1, 2, 3]
        cli.run("topic", "create", "orders")
        cli.run("produce", "orders", stdin=b"hello\n")
        os.kill(one.pid(2), signal.SIGKILL)
        assert one.event("broker_ended") == {
            "event": "broker_ended",
            "broker": 2,
            "status": -9,
            "restart_in_seconds": 0.5,
        }
        back = one.event("broker_ready")
        assert back["client"] == one.ready["brokers"][1]["client"], "the same ports"
        assert cli.text("consume", "orders") == "hello\n"
        block_until(lambda: cli.json("cluster", "status")[0]["healthy"])
        assert one.end() == ["stopping", "stopped"]
        wait_until_gone([one.pid(1), back["pid"], one.pid(3)])
    assert [path.name for path in tmp_path.iterdir()] == ["err"], "the temporary directory is gone"


def test_the_ports_are_those_of_the_contract_and_the_logs_are_for_people(tmp_path: Path) -> None:
    first = row_of_ports()
    with up(tmp_path, "--ephemeral", "--brokers", "2", "--port", str(first)) as one:
        assert [(broker["client"], broker["peer"], broker["http"]) for broker in one.ready["brokers"]] == [
            tuple(f"127.0.0.1:{first + 10 * number + each}" for each in range(3)) for number in range(2)
        ]
        one.end(signal.SIGTERM)
    lines = (tmp_path / "err").read_text().splitlines()
    assert all(line.startswith(("broker-1 | ", "broker-2 | ")) for line in lines)
    (ready,) = (line for line in lines if line.startswith("broker-2") and " ready broker=2 " in line)
    assert f"client=127.0.0.1:{first + 10}" in ready
    assert "\x1b" not in "".join(lines)


def test_a_directory_is_found_again_by_as_many_brokers_and_one_user_at_a_time(tmp_path: Path) -> None:
    words = ("--data", "kept", "--brokers", "1", "--port", "0")
    with up(tmp_path, *words) as one:
        cli = Cli(one.ready["bootstrap"])
        cli.run("topic", "create", "orders")
        line = refused(tmp_path, *words, beside_another=True)
        assert "kept is in use by another `millpond up`" in line
        one.end()
    with up(tmp_path, "--data", "kept", "--port", "0") as one:
        assert len(one.ready["brokers"]) == 1, "as many as there are"
        assert [topic["name"] for topic in Cli(one.ready["bootstrap"]).json("topic", "list")] == ["orders"]
        one.end()
    line = refused(tmp_path, "--data", "kept", "--brokers", "3")
    assert "has a cluster of 1, not 3" in line


def test_a_port_that_is_taken_is_one_line_with_whose_it_would_have_been(tmp_path: Path) -> None:
    port = row_of_ports() + 11
    with socket.create_server(("127.0.0.1", port)):
        line = refused(tmp_path, "--port", str(port - 11))
        assert not list(tmp_path.iterdir()), "nothing was made for a cluster that cannot start"
        assert refused(tmp_path, "--ephemeral", "--port", str(port - 11)) == line
    assert f"127.0.0.1:{port}: already in use" in line
    assert "(broker 2, for the other brokers)" in line
    assert "--port" in line


def test_a_gateway_serves_all_protocols_beside_the_brokers_and_comes_back(tmp_path: Path) -> None:
    first = row_of_ports()
    with up(tmp_path, "--gateway", "--ephemeral", "--brokers", "1", "--port", str(first)) as one:
        assert all(is_taken(f"127.0.0.1:{first + offset}") for offset in (5, 6, 7)), "they listen at once"
        gateway = one.event("gateway_ready")
        assert gateway["http"] == f"127.0.0.1:{first + 5}"
        with urllib.request.urlopen(f"http://{gateway['http']}/readyz", timeout=DEADLINE_SECONDS) as answer:
            assert answer.status == 200
        assert gateway["mqtt"] == f"127.0.0.1:{first + 6}"
        assert gateway["kafka"] == f"127.0.0.1:{first + 7}"
        assert Cli(one.ready["bootstrap"]).json("topic", "list") == [], "topics are made when they are used"
        with MqttClient(gateway["mqtt"]) as client:
            assert client.publish("t", b"x") == 0
        os.kill(gateway["pid"], signal.SIGKILL)
        assert one.event("gateway_ended")["restart_in_seconds"] == 0.5
        again = one.event("gateway_ready")
        assert one.end() == ["stopping", "stopped"]
        wait_until_gone([gateway["pid"], again["pid"]])


def test_a_secure_cluster_lets_in_who_has_its_authority_and_token_and_stays_secure(tmp_path: Path) -> None:
    words = ("--data", "kept", "--brokers", "1", "--port", "0")
    for more in (("--secure",), ()):
        (tmp_path / "kept" / "cluster.json").unlink(missing_ok=True)  # it can be made again from the rest
        with up(tmp_path, *words, *more) as one:
            cli = Cli(one.ready["bootstrap"])
            access = ("--ca", one.ready["ca"], "--token-file", one.ready["token_file"])
            assert cli.json("topic", "list", *access) == []
            assert "accepts encrypted connections only" in cli.refusal("topic", "list")
            cli.refusal("topic", "list", "--ca", one.ready["ca"])
            one.end()
    for more in (("--no-secure",), ()):
        with up(tmp_path, *words, *more) as one:
            assert Cli(one.ready["bootstrap"]).json("topic", "list") == []
            one.end()


def test_a_gateway_does_not_outlive_a_command_that_is_killed(tmp_path: Path) -> None:
    with up(tmp_path, "--gateway", "--ephemeral", "--brokers", "1", "--port", "0") as one:
        gateway = one.event("gateway_ready")
        one.process.kill()
        wait_until_gone([gateway["pid"], one.pid(1)])


def test_without_restarts_a_broker_that_dies_stays_down_and_the_last_one_ends_it(tmp_path: Path) -> None:
    with up(tmp_path, "--ephemeral", "--brokers", "1", "--port", "0", "--no-restart") as one:
        os.kill(one.pid(1), signal.SIGKILL)
        assert one.event("broker_ended")["restart_in_seconds"] is None
        assert one.process.wait(DEADLINE_SECONDS) == 1
    assert "all brokers have ended" in (tmp_path / "err").read_text()


def test_without_an_address_the_other_brokers_are_found_while_the_first_is_down(tmp_path: Path) -> None:
    """At the default ports; here the default is another one."""
    first = row_of_ports()
    with up(tmp_path, "--ephemeral", "--port", str(first), "--no-restart") as one:
        os.kill(one.pid(1), signal.SIGKILL)
        one.event("broker_ended")
        brokers = json.loads(at_default_port(first, "cluster", "brokers", "-o", "json").splitlines()[0])
        assert brokers["id"] == 1
        one.end()


def test_another_cluster_at_the_next_port_is_not_taken_for_the_default_one(tmp_path: Path) -> None:
    first = row_of_ports()
    with up(tmp_path, "--ephemeral", "--brokers", "1", "--port", str(first + 10)) as one:
        assert asyncio.run(default_bootstrap("test", first)) == f"localhost:{first}"
        one.end()


def at_default_port(port: int, *words: str) -> str:
    """What a command prints that has no address, where `port` is the default one."""
    imported = "import millpond._transport.connection.default_address as at"
    patched = f"{imported}; at.default_bootstrap.__defaults__ = ({port},)"
    program = f"{patched}; import sys; from millpond.cli import main; sys.exit(main())"
    environment = {name: text for name, text in os.environ.items() if name != "MILLPOND_BOOTSTRAP"}
    return subprocess.run(
        [sys.executable, "-c", program, *words],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
        timeout=DEADLINE_SECONDS,
    ).stdout


def test_a_second_ctrl_c_kills_what_does_not_stop(tmp_path: Path) -> None:
    with up(tmp_path, "--ephemeral", "--brokers", "1", "--port", "0") as one:
        with held(one.pid(1)):  # it is let go on, to stop
            one.process.send_signal(signal.SIGINT)
            one.event("stopping")
            assert one.end(status=130) == ["killed"]
        wait_until_gone([one.pid(1)])


def test_without_a_broker_the_status_says_which_and_what_to_do(tmp_path: Path) -> None:
    with up(tmp_path, "--ephemeral", "--port", "0", "--no-restart") as one:
        cli = Cli(one.ready["bootstrap"])
        cli.run("topic", "create", "orders")
        os.kill(one.pid(3), signal.SIGKILL)
        one.event("broker_ended")
        until = awake() + DEADLINE_SECONDS
        names: set[str] = set()
        while not {"not_running", "under_replicated"} <= names:
            assert awake() < until, names
            (status,) = cli.json("cluster", "status")
            names = {problem["problem"] for problem in status["problems"]}
            assert status["healthy"] == (not names - {"not_preferred"})
        text = cli.text("cluster", "status")
        assert "1 broker not running: broker 3 (fenced, " in text
        assert ": connection refused)" in text
        assert "3 partitions under-replicated: orders/0, orders/1, orders/2" in text
        one.end()


def test_the_other_ports_of_a_broker_are_told_by_what_they_are(tmp_path: Path) -> None:
    first = row_of_ports()
    with up(tmp_path, "--ephemeral", "--brokers", "2", "--port", str(first)) as one:
        cli = Cli(one.ready["bootstrap"])
        for port, is_what in (
            (first + 1, "this port does not accept clients"),
            (first + 2, "this port speaks HTTP"),
        ):
            began = awake()
            line = cli.refusal("topic", "list", "-b", f"127.0.0.1:{port}", "--timeout", str(DEADLINE_SECONDS))
            assert awake() - began < DEADLINE_SECONDS / 2, "it will never be another port"
            assert is_what in line
            assert "give -b a broker's address for clients" in line
        one.end()


def test_brokers_do_not_outlive_one_that_is_killed_and_the_next_tidies_up(tmp_path: Path) -> None:
    with up(tmp_path, "--ephemeral", "--port", "0") as one:
        pause(one.pid(1))
        one.process.kill()
        wait_until_gone([one.pid(number) for number in (1, 2, 3)])
    (left,) = tmp_path.glob("millpond-up-*")
    with up(tmp_path, "--ephemeral", "--brokers", "1", "--port", "0") as one:
        assert not left.exists()
        one.end()


@pytest.mark.parametrize(
    ("number", "pattern"),
    [
        (signal.SIGINT, "up.lock"),
        (signal.SIGTERM, "broker-1/log"),
        (signal.SIGINT, "broker-*/data/identity"),
        (signal.SIGHUP, "broker-*/data/metadata"),
    ],
)
def test_ctrl_c_while_it_starts_stops_what_has_begun(
    number: signal.Signals, pattern: str, tmp_path: Path
) -> None:
    """Whatever its brokers are at: Python's own start, the ports, the founding."""
    with up(tmp_path, "--ephemeral", "--port", "0", waits=True) as one:
        one.event("starting")
        wait_until_there(tmp_path, f"millpond-up-*/{pattern}")
        brokers = children(one.process.pid)
        assert one.end(number) in (["stopping", "stopped"], ["ready", "stopping", "stopped"])
        wait_until_gone(brokers)
    assert [path.name for path in tmp_path.iterdir()] == ["err"], "the temporary directory is gone"


def children(pid: int) -> list[int]:
    found = (task / "children" for task in Path(f"/proc/{pid}/task").iterdir())
    return [int(child) for path in found for child in path.read_text().split()]


def test_a_signal_before_there_is_an_event_loop_is_kept_for_it(tmp_path: Path) -> None:
    """From the moment at which there is something to put away."""
    script = (
        "import os, signal, sys, tempfile; from millpond._local.up import directory as home;"
        "from millpond.cli import main;"
        "made = tempfile.mkdtemp;"
        "home.tempfile.mkdtemp = lambda **words: (os.kill(os.getpid(), int(sys.argv[1])), made(**words))[1];"
        "sys.exit(main(['up', '--ephemeral', '--port', '0', '-o', 'json']))"
    )
    for number in (signal.SIGINT, signal.SIGTERM):
        done = subprocess.run(
            [sys.executable, "-c", script, str(int(number))],
            env=os.environ | {"TMPDIR": str(tmp_path)},
            capture_output=True,
            text=True,
            check=False,
            timeout=DEADLINE_SECONDS,
        )
        events = [json.loads(line)["event"] for line in done.stdout.splitlines()]
        assert (done.returncode, events[-2:]) == (0, ["stopping", "stopped"]), done.stderr
        assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("pattern", "count"),
    [
        ("cluster.json", 1),
        ("broker-*/log", 3),
        ("broker-*/data/metadata", 1),
        ("broker-*/data/metadata", 3),
    ],
)
def test_a_start_that_was_ended_at_any_instant_is_completed_by_the_next(
    pattern: str, count: int, tmp_path: Path
) -> None:
    """By as many, or, before anybody has metadata, by as many as are asked for then."""
    kept = tmp_path / "millpond-data"
    with up(tmp_path, "--port", "0", waits=True) as one:
        wait_until_there(kept, pattern, count)
        one.process.kill()
    with up(tmp_path, "--port", "0", waits=True) as one:
        while (ready := one.any_event())["event"] != "ready":
            assert ready["event"] in ("waiting", "starting")
        assert len(Cli(ready["bootstrap"]).json("cluster", "brokers")) == 3
        one.end()


def test_a_start_that_was_ended_before_there_were_data_does_not_fix_their_number(tmp_path: Path) -> None:
    for kept in (tmp_path / f"kept-{number}" for number in range(10)):  # who looks late finds metadata
        with up(tmp_path, "--port", "0", "--data", kept.name, waits=True) as one:
            one.event("starting")
            wait_until_there(kept, "broker-1/data/identity")
            one.process.send_signal(signal.SIGSTOP)  # it is not to end them itself meanwhile
            for broker in (brokers := children(one.process.pid)):
                os.kill(broker, signal.SIGKILL)
            one.process.kill()
        wait_until_gone(brokers)
        if not list(kept.glob("broker-*/data/metadata")):
            break
    else:
        pytest.fail("it was never looked at in time")
    words = ("--port", "0", "--data", kept.name, "--brokers", "1")
    assert "without metadata; remove broker-2, broker-3" in refused(tmp_path, *words)
    for number in (2, 3):
        shutil.rmtree(kept / f"broker-{number}")
    with up(tmp_path, *words) as one:
        assert len(one.ready["brokers"]) == 1
        one.end()


def test_a_cluster_does_not_become_smaller_by_losing_a_directory(tmp_path: Path) -> None:
    words = ("--data", "kept", "--port", "0")
    with up(tmp_path, *words) as one:
        Cli(one.ready["bootstrap"]).run("topic", "create", "orders")
        one.end()
    (tmp_path / "kept" / "broker-2").rename(tmp_path / "away")
    line = refused(tmp_path, *words)
    assert "kept: has a cluster of 3, and broker-2 is missing; restore it" in line
    assert "docs/operate/data-loss.md" in line
    assert "kept has a cluster of 3, not 2" in refused(tmp_path, *words, "--brokers", "2")
    (tmp_path / "away").rename(tmp_path / "kept" / "broker-2")
    with up(tmp_path, *words) as one:
        assert [topic["name"] for topic in Cli(one.ready["bootstrap"]).json("topic", "list")] == ["orders"]
        one.end()


def test_a_directory_that_was_made_before_there_were_records_is_taken_over(tmp_path: Path) -> None:
    words = ("--data", "kept", "--port", "0")
    with up(tmp_path, *words) as one:
        one.end()
    record = tmp_path / "kept" / "cluster.json"
    before = record.read_text()
    record.unlink()
    shutil.move(tmp_path / "kept" / "broker-3", tmp_path / "away")
    assert "broker-3 is missing" in refused(tmp_path, *words)
    shutil.move(tmp_path / "away", tmp_path / "kept" / "broker-3")
    with up(tmp_path, *words) as one:
        one.end()
    assert record.read_text() == before


def test_up_refuses_a_directory_with_other_files(tmp_path: Path) -> None:
    assert "'' is not a directory" in refused(tmp_path, "--data", "", status=2)
    (tmp_path / "notes.txt").touch()
    assert "it contains other files, such as 'notes.txt'" in refused(tmp_path, "--data", ".")


def test_the_brokers_of_a_run_that_was_killed_are_waited_for(tmp_path: Path) -> None:
    words = ("--data", "kept", "--brokers", "1", "--port", str(row_of_ports()))
    with up(tmp_path, *words) as one:
        one.process.kill()
    with up(tmp_path, *words, waits=True) as one:
        if (first := one.any_event())["event"] == "waiting":
            assert first["brokers"] == [1]
            one.event("starting")
        one.event("ready")
        one.end()
    # One that takes its time, and one that does not stop before Ctrl-C.
    with (tmp_path / "kept" / "broker-1" / "log").open() as log:
        fcntl.flock(log, fcntl.LOCK_EX)
        with up(tmp_path, *words, waits=True) as one:
            assert one.event("waiting")["brokers"] == [1]
            assert one.end() == ["stopping", "stopped"]
        with up(tmp_path, *words, waits=True) as one:
            one.event("waiting")
            fcntl.flock(log, fcntl.LOCK_UN)
            one.comes_up()
            one.end()
    with (tmp_path / "kept" / "broker-1" / "data" / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "is in use by a broker that was started separately" in refused(tmp_path, *words)


def test_for_people_it_says_how_to_reach_the_cluster_by_any_of_its_brokers(tmp_path: Path) -> None:
    words = ["up", "--ephemeral", "--brokers", "2", "--port", "0"]
    with subprocess.Popen(
        [*COMMAND, *words], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=tmp_path
    ) as process:
        try:
            assert process.stdout is not None
            ready = process.stdout.readline()
            assert ready.startswith("ready: 2 brokers at 127.0.0.1:")
            addresses = ready.split()[-1]
            assert len(addresses.split(",")) == 2
            rest = [process.stdout.readline() for _ in range(3)]
            assert f"  millpond topic create orders -b {addresses}\n" in rest
            process.send_signal(signal.SIGINT)
            out, err = process.communicate(timeout=DEADLINE_SECONDS)
        finally:
            process.kill()
    assert (process.returncode, out) == (0, "")
    assert err.startswith("millpond up: starting 2 brokers, data in ")
    assert err.endswith("millpond up: stopped\n")


def test_the_command_needs_neither_pytest_nor_grpc_to_be_looked_up() -> None:
    script = (
        "import sys; from millpond.cli import main; main(['up', '--help']);"
        "print(*sorted({'pytest', 'grpc', 'millpond.testing', 'rich'} & sys.modules.keys()), file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True, timeout=60)
    assert done.stderr == b"\n"


def test_limits_in_the_environment_hold_for_its_brokers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A record of 6 MB, by what the refusals advise."""
    large = b"x" * 6_000_000
    with up(tmp_path, "--brokers", "1", "--port", "0") as one:
        cli = Cli(one.ready["bootstrap"])
        cli.run("topic", "create", "large")
        assert (
            "--config record_bytes_max=N"
            in cli.run("produce", "large", stdin=large, status=1).stderr.decode()
        )
        refusal = cli.refusal("topic", "alter", "large", "--config", "record_bytes_max=7000000")
        assert "MILLPOND_LIMITS__BATCH_BYTES_MAX" in refusal
        one.end()
    monkeypatch.setenv("MILLPOND_LIMITS__BATCH_BYTES_MAX", "16777216")
    with up(tmp_path, "--port", "0") as one:
        cli = Cli(one.ready["bootstrap"])
        cli.run("topic", "alter", "large", "--config", "record_bytes_max=7000000")
        cli.run("produce", "large", stdin=large)
        assert cli.run("consume", "large", "--no-follow").stdout == large + b"\n"
        one.end()


@pytest.mark.parametrize(("first", "lost"), [(1, 2), (3, 1)])
def test_a_broker_is_added_and_a_lost_one_replaced(tmp_path: Path, first: int, lost: int) -> None:
    @contextmanager
    def running(*words: str) -> Iterator[Any]:
        with up(tmp_path, "--data", "kept", "--port", "0", *words) as one:
            with millpond.sync.connect(one.ready["bootstrap"]) as client:
                yield client
            one.end()

    def is_whole(client: Any) -> bool:
        return len(client.admin.describe_topic("t").partitions[0].isr) == first + 1

    with running("--brokers", str(first)) as client:
        client.admin.create_topic("old", partitions=1)
    with running("--brokers", str(first + 1), "--grow") as client, client.producer() as producer:
        block_until(lambda: [each.state for each in client.admin.brokers()] == ["running"] * (first + 1))
        client.admin.create_topic("t", partitions=1, replicas=first + 1)
        for topic in ("old", "t"):
            producer.send(topic, b"kept")
    shutil.rmtree(tmp_path / "kept" / f"broker-{lost}")
    assert "--replace" in refused(tmp_path, "--data", "kept", "--port", "0")
    with running("--replace", str(lost)) as client:
        block_until(lambda: is_whole(client))
    (tmp_path / "kept" / "cluster.json").unlink()
    with running() as client, client.consumer("old", "t", stop="end") as consumer:
        assert [record.value for record in consumer] == [b"kept"] * 2


def test_a_healthy_start_names_the_console_in_a_few_lines(tmp_path: Path) -> None:
    command = (*COMMAND, "up", "--ephemeral", "--port", "0")
    with subprocess.Popen(
        command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as one:
        try:
            before = list(takewhile(lambda line: "the console at http://" not in line, one.stdout))
            assert one.poll() is None, before
        finally:
            one.terminate()
            one.communicate(timeout=DEADLINE_SECONDS)
    assert any(line.startswith("ready: 3 brokers") for line in before)
    assert [line for line in before if " info " in line] == []


def test_at_the_warning_level_a_start_and_a_normal_stop_log_nothing(tmp_path: Path) -> None:
    with up(tmp_path, "--port", "0", "--log-level", "warning") as one:
        with millpond.sync.connect(one.ready["bootstrap"]) as client:
            client.admin.create_topic("orders", partitions=6)
        assert one.end() == ["stopping", "stopped"]
    assert (tmp_path / "err").read_text() == ""

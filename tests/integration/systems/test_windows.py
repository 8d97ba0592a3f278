"""The SDK and the commands on Windows, against a broker on this machine.

They run in a simulation of Windows. With WINDOWS_PYTHON set, as by `make wine-check`, they run in that
python.exe under Wine. The simulation has no job objects, shared sockets or file locks. TLS is not tested,
because gRPC needs bcryptprimitives.dll, which Wine 8 lacks.
"""

import os
import re
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

import millpond.sync

HERE = Path(__file__).with_name("windows")
PROGRAMS = str(HERE / "programs.py")
WINDOWS_PYTHON = os.environ.get("WINDOWS_PYTHON")
DEADLINE_SECONDS = 60
SIZES = sorted(["1", "7", "300000"] * 3)
"""What the handlers of the main job print, in the loop, in a thread and in a process."""
ELSEWHERE = "does not run on Windows; run it under WSL or in Docker"
WAKE_UP_REFUSED = re.compile(rb"Exception ignored [^\n]* signal wakeup fd:.*?WinError 10035", re.DOTALL)
"""Wine refuses one of two sends that threads make on a socket at the same time. The other wakes the loop."""

needs_wine = pytest.mark.skipif(not WINDOWS_PYTHON, reason="this cannot be simulated: make wine-check")


class Laptop:
    """Runs Python in a directory that has the user's programs, with a topic of one partition."""

    def __init__(self, bootstrap, directory, topic):
        self.topic, self.directory, self._bootstrap = topic, directory, bootstrap
        (directory / "programs.py").write_bytes(Path(PROGRAMS).read_bytes())
        self.python = ["wine", WINDOWS_PYTHON] if WINDOWS_PYTHON else [sys.executable]
        path = f"Z:{Path(millpond.__file__).parents[1]}" if WINDOWS_PYTHON else str(HERE)
        self._environment = {**os.environ, "MILLPOND_BOOTSTRAP": bootstrap, "PYTHONPATH": path}

    @contextmanager
    def started(self, *arguments):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = [*self.python, *arguments]
        with subprocess.Popen(command, cwd=self.directory, env=self._environment, **pipes) as process:
            try:
                yield process
            finally:
                process.kill()

    def run(self, *arguments, given=b"", status=0):
        """Return the output, or the errors if the status is that of wrong usage."""
        with self.started(*arguments) as process:
            output, errors = process.communicate(given, timeout=DEADLINE_SECONDS)
        assert process.returncode == status, errors.decode(errors="replace")
        assert b"Traceback" not in WAKE_UP_REFUSED.sub(b"", errors), errors.decode(errors="replace")
        return errors if status == 2 else output

    def program(self, name):
        return self.run("programs.py", name, self.topic).decode().splitlines()

    def command(self, words, **options):
        return self.run("-m", "millpond", *words.replace("TOPIC", self.topic).split(), **options)

    def send(self, *values):
        with millpond.sync.connect(self._bootstrap) as client, client.producer() as producer:
            for value in values:
                producer.send(self.topic, value)


@pytest.fixture
def laptop(millpond_cluster, tmp_path, name):
    with millpond.sync.connect(millpond_cluster.bootstrap) as client:
        client.admin.create_topic(name, partitions=1)
    return Laptop(millpond_cluster.bootstrap, tmp_path, name)


@pytest.fixture
def listener(laptop):
    """Where the processes of a job that hangs connect to. The topic has that job."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(DEADLINE_SECONDS)
        laptop.send(str(server.getsockname()[1]).encode())
        yield server


def assert_closed(connection):
    connection.settimeout(DEADLINE_SECONDS)
    with suppress(ConnectionResetError):
        assert connection.recv(1) == b""


@pytest.mark.parametrize("program", ["with_asyncio", "without_asyncio"])
def test_records_are_produced_consumed_and_handled_in_the_loop_in_threads_and_in_processes(laptop, program):
    assert sorted(laptop.program(program)) == SIZES


def test_commands_pass_bytes_through_pipes_unchanged(laptop):
    lines = "één\n\x1a\n".encode() + b"%s\n" % (b"x" * 999) * 300
    laptop.command("produce TOPIC", given=lines)
    assert laptop.command("consume TOPIC --no-follow") == lines


def test_consume_ends_quietly_when_its_reader_does(laptop):
    laptop.send(*[b"x" * 100_000] * 5)
    assert laptop.program("read_one_byte") == ["x 0"]


def test_a_process_that_dies_is_replaced_and_its_job_is_tried_again(laptop):
    laptop.send(b"job")
    words = "work", laptop.topic, "programs:crash_once", "--group", laptop.topic, "--retries", "0.01s"
    with laptop.started("-m", "millpond", *words, "--processes", "1") as process:
        assert process.stdout.readline().strip() == b"3"
    assert laptop.topic.encode() in laptop.command("queue list -o json")


def test_a_process_that_has_grown_too_large_is_replaced(laptop):
    laptop.send(b"1", b"2")
    pids = laptop.command("work TOPIC programs:show_pid --group TOPIC --max-memory 1 --no-follow").split()
    assert len(set(pids)) == 2


def test_a_time_limit_kills_the_process_of_a_job(laptop, listener):
    words = "work", laptop.topic, "programs:hang", "--group", laptop.topic, "--retries", "0.1,0.1,1h"
    with laptop.started("-m", "millpond", *words, "--processes", "1", "--time-limit", "1") as process:
        with listener.accept()[0] as connection:
            assert_closed(connection)
        assert process.poll() is None


def test_the_processes_of_a_pool_and_those_that_they_started_die_with_the_worker(laptop, listener):
    with laptop.started("programs.py", "die_when_told", laptop.topic) as process, ExitStack() as stack:
        connections = [stack.enter_context(listener.accept()[0]) for _ in range(2)]
        process.stdin.close()
        for connection in connections:
            assert_closed(connection)


@pytest.mark.parametrize(("signal", "status"), [("SIGINT", 130), ("SIGBREAK", 143)])
def test_ctrl_c_and_ctrl_break_let_the_running_job_finish(laptop, signal, status):
    laptop.send(signal.encode())
    assert laptop.command("work TOPIC programs:interrupt --group TOPIC", status=status).strip() == b"finished"


def test_ctrl_c_interrupts_a_synchronous_worker(laptop):
    laptop.send(b"SIGINT")
    assert laptop.program("interrupted_without_asyncio") == ["finished", "interrupted"]


def test_ctrl_c_ends_produce_while_it_waits_for_input(laptop):
    assert laptop.program("interrupt_produce") == ["130"]
    assert laptop.command("consume TOPIC --no-follow") == b"typed\n"


def test_ctrl_c_ends_consume_while_its_reader_does_not_read(laptop):
    laptop.send(b"x" * 500_000)
    assert laptop.program("interrupt_consume") == ["130"]


def test_the_pytest_plugin_serves_tests_that_need_no_broker(laptop):
    (laptop.directory / "test_it.py").write_text("def test_it(millpond_topic):\n    assert millpond_topic\n")
    options = "-p", "no:cacheprovider", "-p", "millpond.testing.plugin", "--disable-plugin-autoload"
    assert b"1 passed" in laptop.run("-m", "pytest", *options, "test_it.py")


def test_every_module_loads_but_what_needs_storage_says_where_it_runs(laptop):
    assert laptop.program("import_everything") == [
        f"millpond.embedded the embedded queue {ELSEWHERE}",
        f"a local cluster {ELSEWHERE}",
    ]


@pytest.mark.parametrize("command", ["up", "broker", "gateway"])
def test_a_server_says_in_one_line_where_it_runs(laptop, command):
    assert laptop.command(command, status=2).decode().splitlines() == [f"millpond {command} {ELSEWHERE}"]


def test_a_backup_to_a_directory_can_be_restored(laptop):
    laptop.send(b"a\r\x1a")
    laptop.command("backup copy --topic TOPIC")
    laptop.command("restore copy --topic TOPIC --as TOPIC-again")
    assert laptop.command("consume TOPIC-again --no-follow") == b"a\r\x1a\n"


@needs_wine
def test_a_pool_starts_its_processes_in_the_virtual_environment_of_its_worker(laptop):
    laptop.run("-m", "venv", "--without-pip", "--system-site-packages", "venv")
    laptop.python[1] = str(laptop.directory / "venv/Scripts/python.exe")
    laptop.send(b"job")
    prefix = laptop.command("work TOPIC programs:show_prefix --group TOPIC --processes 1 --no-follow")
    assert prefix.strip().endswith(b"\\venv")


@needs_wine
def test_a_lock_keeps_out_other_locks_but_no_reader(laptop):
    assert laptop.program("lock_twice") == ["locked", "text", "free"]


@needs_wine
def test_a_file_of_spans_is_rotated(laptop):
    laptop.program("write_spans")
    assert [(laptop.directory / name).read_bytes() for name in ("spans.1", "spans")] == [b"2\n3\n", b"4\n"]

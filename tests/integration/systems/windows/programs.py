"""Programs of a user on Windows: `python programs.py FUNCTION TOPIC ARGUMENT…`."""

import asyncio
import importlib
import os
import pkgutil
import signal
import socket
import subprocess
import sys
import threading
import traceback
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import millpond
import millpond.cli
import millpond.sync
from millpond._platform import system
from millpond._tracing.span_file import SpanFile

VALUES = [b"a", b"line\r\n\x1a", b"x" * 300_000]
HOLD = "import socket, sys; socket.create_connection(('127.0.0.1', int(sys.argv[1]))).recv(1)"


def show(message):
    print(len(message.value), flush=True)


async def show_in_loop(message):
    show(message)


def hang(message):
    """Start a process, and never end. Both stay connected to the port in the message while they live."""
    with socket.create_connection(("127.0.0.1", int(message.value))) as connection:
        subprocess.Popen([sys.executable, "-c", HOLD, message.value.decode()])
        connection.recv(1)


def crash_once(message):
    if message.attempt == 1:
        os._exit(3)
    show(message)


def show_pid(_message):
    print(os.getpid(), flush=True)


def show_prefix(_message):
    print(sys.prefix, flush=True)


def interrupt(message):
    """Signal this process, as a console does, and finish the job."""
    signal.raise_signal(getattr(signal, message.value.decode()))
    print("finished", flush=True)


def ways(run_in):
    if run_in == "loop":
        return {"handler": show_in_loop}
    return {"handler": show} | ({"run_in": run_in, "processes": 1} if run_in == "process" else {})


async def with_asyncio(topic):
    async with millpond.connect() as client:
        async with client.producer() as producer:
            for value in VALUES:
                await producer.send(topic, value)
        async with client.consumer(topic, start="beginning", stop="end") as consumer:
            assert [record.value async for record in consumer] == VALUES
        for run_in in ("loop", "thread", "process"):
            async with client.worker(topic, group=f"{topic}-{run_in}", stop="end") as worker:
                await worker.run(**ways(run_in))


def without_asyncio(topic):
    with millpond.sync.connect() as client:
        with client.producer() as producer:
            for value in VALUES:
                producer.send(topic, value)
        with client.consumer(topic, start="beginning", stop="end") as consumer:
            assert [record.value for record in consumer] == VALUES
        for run_in in ("loop", "thread", "process"):
            with client.worker(topic, group=f"{topic}-{run_in}", stop="end") as worker:
                worker.run(**ways(run_in))


def die_when_told(topic):
    """Run a job that hangs, and die without any clean-up at the end of the input."""
    threading.Thread(target=lambda: (os.read(0, 1), os._exit(9)), daemon=True).start()
    with millpond.sync.connect() as client, client.worker(topic, group=topic) as worker:
        worker.run(hang, run_in="process", processes=1)


def interrupted_without_asyncio(topic):
    try:
        with millpond.sync.connect() as client, client.worker(topic, group=topic) as worker:
            worker.run(interrupt)
    except KeyboardInterrupt:
        print("interrupted")


def read_one_byte(topic):
    """As `millpond consume TOPIC | head -c 1`, with a pipe of this system."""
    with subprocess.Popen(
        [sys.executable, "-m", "millpond", "consume", topic], stdout=subprocess.PIPE
    ) as process:
        first = process.stdout.read(1).decode()
    print(first, process.returncode)


def press_ctrl_c():
    signal.raise_signal(signal.SIGINT) if sys.platform == "win32" else os.kill(os.getpid(), signal.SIGINT)


def interrupt_consume(topic):
    """Run `millpond consume`, and interrupt it in a write that is larger than the pipe."""
    command = [sys.executable, __file__, "consume_until_told", topic]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        process.stdout.read(1)
        process.stdin.close()
        print(process.wait())


def consume_until_told(topic):
    told = os.dup(0)  # on Windows, a read that waits blocks every other use of its descriptor
    threading.Thread(target=lambda: (os.read(told, 1), press_ctrl_c()), daemon=True).start()
    sys.exit(millpond.cli.main(["consume", topic]))


def interrupt_produce(topic):
    """Run `millpond produce` on an input that stays open, and interrupt it once its line has arrived."""
    command = [sys.executable, __file__, "produce_until_stored", topic]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        process.stdin.write(b"typed\n")
        process.stdin.flush()
        print(process.wait())


def produce_until_stored(topic):
    def watch():
        command = [sys.executable, "-m", "millpond", "consume", topic, "--max-records", "1"]
        subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=True)
        press_ctrl_c()

    threading.Thread(target=watch, daemon=True).start()
    sys.exit(millpond.cli.main(["produce", topic]))


def lock_twice(_topic):
    path = Path("file")
    path.write_text("text")
    with path.open("rb") as first, path.open("rb") as second:
        system.lock(first.fileno())
        try:
            system.lock(second.fileno(), is_shared=True)
        except BlockingIOError:
            print("locked")
        print(path.read_text())
        first.close()
        system.lock(second.fileno(), waits=True)
        print("free")


def import_everything(_topic):
    with suppress(ModuleNotFoundError):  # where Django is installed, its modules need its settings
        from django import conf, setup  # noqa: PLC0415 - optional

        conf.settings.configure(INSTALLED_APPS=["millpond.django"], MILLPOND={"NAME": "shop"})
        setup()
    for found in pkgutil.walk_packages(millpond.__path__, "millpond.", onerror=lambda _name: None):
        try:
            importlib.import_module(found.name)
        except ModuleNotFoundError as error:
            # Celery's billiard chooses its imports by `sys.platform`, which the simulation cannot change.
            is_billiard = "billiard" in Path(traceback.extract_tb(error.__traceback__)[-1].filename).parts
            if error.name in sys.stdlib_module_names and not is_billiard:  # nor the package of an extra
                raise
        except millpond.errors.InvalidRequest as error:
            print(found.name, error.reason)
    try:
        millpond.testing.LocalCluster()
    except millpond.errors.InvalidRequest as error:
        print(error.reason)


def write_spans(_topic):
    for number in range(5):
        SpanFile("spans", bytes_max=4, files=2).write([SimpleNamespace(as_dict=lambda number=number: number)])


if __name__ == "__main__":
    result = globals()[sys.argv[1]](*sys.argv[2:])
    if result is not None:
        asyncio.run(result)

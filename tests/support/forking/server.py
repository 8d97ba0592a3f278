"""A process that imports the modules of a program once, and then forks that program for each request.

    python -P server.py DESCRIPTOR KIND

`starts.py` runs it, and sends the requests through the socket with that descriptor. The server has no thread
and no connection of the SDK, so a fork of it is like a new interpreter that has just done its imports.
"""

from __future__ import annotations

import atexit
import fcntl
import io
import json
import os
import resource
import runpy
import socket
import sys
import threading
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from types import ModuleType

from millpond._platform.loading import loading

REQUEST_BYTES_MAX = 1 << 20
DESCRIPTORS_MAX = 16


def import_broker() -> None:
    with loading(without="cryptography"):  # as a broker does
        import_module("millpond_broker.app")
        import_module("millpond_broker.cluster_setup")
    prompt_cleaner = runpy.run_path(str(Path(__file__).parents[1] / "prompt_cleaner.py"))
    import_module("millpond_broker.replication.cleaning_process").COMMAND = prompt_cleaner["COMMAND"]


def import_sdk() -> None:
    with loading():
        for name in ("client", "sync", "admin", "tasks", "tasks.worker", "tasks.backends.cluster"):
            import_module(f"millpond.{name}")
        for name in ("_api.processing", "group_consumer", "table", "worker"):  # loaded on first use
            import_module(f"millpond.{name}")


def import_command() -> None:
    import_sdk()
    with loading():
        commands = import_module("millpond.cli").COMMANDS
        for name in (
            "cli.app",
            "serde",
            "converter",
            "cli.definitions.planning",
            "cli.definitions.exporting",
        ):
            import_module(f"millpond.{name}")
        for name, command in commands.items():
            if command.extra == "cli":
                import_module(f"millpond.cli.commands.{name}")


def import_gateway() -> None:
    import_module("millpond.cli.commands.gateway")._load_gateways(has_mqtt=True, has_kafka=True)


IMPORTS = {"broker": import_broker, "sdk": import_sdk, "command": import_command, "gateway": import_gateway}
"""What the server of each kind loads."""


def serve(requests: socket.socket) -> tuple[dict, list[int]]:
    """Fork for each request. Return only in the new process, with the request and its descriptors."""
    while True:
        message, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, DESCRIPTORS_MAX)
        if not message:  # the tests have ended
            os._exit(0)
        if fork_an_orphan():
            return json.loads(message), descriptors
        for descriptor in descriptors:
            os.close(descriptor)


def fork_an_orphan() -> bool:
    """Fork twice, so that the process of the tests adopts the result. Return whether this is the result."""
    if middle := os.fork():
        os.waitpid(middle, 0)
        return False
    middle = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == middle:  # a broker watches the parent that it finds at its start
        os.sched_yield()
    return True


def take_descriptors(received: list[int], numbers: list[int]) -> None:
    """Give each received descriptor the number under which the program expects it."""
    out_of_the_way = [fcntl.fcntl(each, fcntl.F_DUPFD, max(numbers) + 1) for each in received]
    for descriptor in received:
        os.close(descriptor)
    for descriptor, number in zip(out_of_the_way, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)


def reopen_streams() -> None:
    """Make the standard streams anew, since Python remembers whether each is a terminal or can seek."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        before = getattr(sys, name)
        is_unbuffered = number > 0 and before.write_through
        raw = open(number, "wb" if number else "rb", buffering=0 if is_unbuffered else -1, closefd=False)  # noqa: SIM115 - open to the end
        by_line = not is_unbuffered and (name == "stderr" or raw.isatty())
        stream = io.TextIOWrapper(
            raw, before.encoding, before.errors, "\n", line_buffering=by_line, write_through=is_unbuffered
        )
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def run(words: list[str]) -> None:
    """Run a module, a text or a script, as `python` does with these arguments."""
    has_safe_path = words[0] == "-P"
    first, *rest = words[1:] if has_safe_path else words
    python_path = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    further = [str(Path(each).absolute()) for each in python_path if each]
    home = {"-m": str(Path.cwd()), "-c": ""}.get(first, str(Path(first).resolve().parent))
    sys.path[:0] = further if has_safe_path else [home, *further]
    sys.modules["__main__"] = program = ModuleType("__main__")
    if first == "-m":
        sys.argv = [first, *rest[1:]]
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        sys.argv = [first, *rest[1:]]
        exec(compile(rest[0], "<string>", "exec", dont_inherit=True), vars(program))
    else:
        sys.argv = [first, *rest]
        program.__file__ = str(Path(first).absolute())
        exec(compile(Path(first).read_bytes(), program.__file__, "exec", dont_inherit=True), vars(program))


def end_without_teardown(status: int) -> None:
    """End as Python does, but free no objects: in a fork, that takes longer than a short command."""
    threading._shutdown()
    atexit._run_exitfuncs()
    if sys.stderr is not sys.__stderr__:  # the SDK has replaced it, to report lost records by the status
        return
    with suppress(OSError, ValueError):  # Python's own end reports it
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def main() -> None:
    with socket.socket(fileno=int(sys.argv[1])) as requests:
        IMPORTS[sys.argv[2]]()
        requests.send(b"ready")
        request, descriptors = serve(requests)
        if request["is_session"]:
            os.setsid()
        elif request["group"] >= 0:
            os.setpgid(0, request["group"])
        requests.send(b"%d" % os.getpid())
    take_descriptors(descriptors, request["numbers"])
    reopen_streams()
    resource.setrlimit(resource.RLIMIT_NOFILE, tuple(request["open_files"]))
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.orig_argv = request["words"]
    try:
        run(request["words"][1:])
    except SystemExit as end:
        if request["may_skip_teardown"] and isinstance(end.code, int):
            end_without_teardown(end.code)
        raise


if __name__ == "__main__":
    main()

"""The command line as such: help, usage errors, what is not there, what is not installed."""

from __future__ import annotations

import importlib.util
import inspect
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from importlib.machinery import ModuleSpec
from typing import Any

import click
import pytest

import millpond
from millpond import cli, errors
from millpond.cli.app import root
from millpond.cli.hints import described

NOWHERE = "-b 127.0.0.1:1 --timeout 0.2"
"""Port 1 needs privileges that nothing in a test has: nobody listens there."""


def commands(command: click.Command, path: str = "millpond") -> Iterator[tuple[str, click.Command]]:
    """Every command below one, with its words."""
    if isinstance(command, click.Group):
        with click.Context(command) as context:
            for name in command.list_commands(context):
                found = command.get_command(context, name)
                assert found is not None
                yield f"{path} {name}", found
                yield from commands(found, f"{path} {name}")


EVERY = dict(commands(root))


def run(capsys: pytest.CaptureFixture[str], line: str) -> tuple[int, str, str]:
    status = cli.main(line.split())
    captured = capsys.readouterr()
    return status, captured.out, captured.err


def refused(capsys: pytest.CaptureFixture[str], line: str, status: int = 2) -> str:
    """The one line on stderr."""
    found, out, err = run(capsys, line)
    assert (found, out) == (status, "")
    assert err.count("\n") == 1, err
    assert err.startswith("millpond")
    assert "Traceback" not in err
    return err.rstrip()


def test_the_help_lists_exactly_the_commands_of_this_version() -> None:
    leaves = {
        path.removeprefix("millpond ") for path, command in EVERY.items() if not hasattr(command, "commands")
    }
    assert leaves == {
        *(f"mirror {name}" for name in ("run", "status", "promote", "retire", "reset", "reopen")),
        *("broker", "cert", "init", "export", "apply", "work", "up"),
        *("issuer add", "issuer list", "issuer remove", "whoami"),
        "topic create",
        "topic list",
        "topic describe",
        "topic delete",
        "topic alter",
        "topic compact",
        "topic reassign",
        "topic give-up",
        "topic trim",
        "topic erase",
        "produce",
        "consume",
        "group list",
        "group describe",
        "group reset-offsets",
        "group delete",
        *(f"group {name}" for name in "run skip unskip pause resume".split()),
        *(
            f"queue {name}"
            for name in (
                "list",
                "describe",
                "keys",
                "peek",
                "redrive",
                "retry",
                "skip",
                "replay",
                "purge",
                "pause",
                "resume",
                "delete",
            )
        ),
        "queue alter",
        "queue defaults",
        "cluster status",
        "cluster wait",
        "cluster brokers",
        "cluster clients",
        "cluster events",
        "cluster elect-leaders",
        "cluster drain",
        "cluster forget",
        "cluster add-voter",
        "cluster remove-voter",
        "bench produce",
        "bench consume",
        "bench latency",
        "bench load",
        "completion",
        "gateway",
        "trace",
        "traces",
        *(f"tasks {name}" for name in "run list show cancel retry signal message purge-failed".split()),
        *("tasks schedules", "tasks schedule", "tasks status", "tasks enqueue", "tasks delete"),
        *("tasks pause", "tasks resume", "tasks skip", "tasks erase"),
        "scheduled list",
        "scheduled cancel",
        *(f"schema {name}" for name in ("register", "check", "list", "show", "delete", "config")),
        "backup",
        "restore",
        "cluster balance",
        "cluster rebalance",
        *(f"transaction {name}" for name in ("list", "abort")),
        "check",
        "acl add",
        "acl add-member",
        "acl add-viewer",
        "acl list",
        "acl members",
        "acl remove",
        "acl remove-member",
        "acl test",
        "quota describe",
        "quota set",
        *(f"token {name}" for name in ("create", "list", "revoke")),
        "user create",
        "user delete",
        "user list",
        "user password",
    }


@pytest.mark.parametrize("option", ["-h", "--help"])
@pytest.mark.parametrize("path", EVERY)
def test_every_command_has_help_with_examples_that_name_it(
    capsys: pytest.CaptureFixture[str], path: str, option: str
) -> None:
    status, out, err = run(capsys, f"{path.removeprefix('millpond ')} {option}")
    assert (status, err) == (0, "")
    assert out.startswith(f"Usage: {path} ")
    assert "\n  Examples:\n    " in out
    assert path in out[out.index("Examples:") : out.index("\nOptions:")]


@pytest.mark.parametrize("path", EVERY)
def test_every_command_but_those_without_a_cluster_takes_the_common_options(path: str) -> None:
    command = EVERY[path]
    without = [f"millpond {name}" for name in ("broker", "cert", "init", "up", "completion", "check")]
    if not isinstance(command, click.Group) and path not in without:
        words = {word for parameter in command.params for word in parameter.opts}
        assert {"-b", "--bootstrap", "-o", "--output", "--timeout"} <= words


@pytest.mark.parametrize("path", EVERY)
def test_examples_are_command_lines_that_would_be_taken(path: str) -> None:
    """Each `millpond …` of an example names a command, and options that it has."""
    text = EVERY[path].help
    assert text is not None
    for line in re.findall(r"^ {2}.*$", text[text.index("Examples:") :], re.MULTILINE):
        for words in re.findall(r"millpond((?: [\w:.\-\\]+)+)", line):
            name = "millpond"
            rest = words.split()
            while rest and f"{name} {rest[0].replace('ls', 'list')}" in EVERY:
                name += f" {rest.pop(0).replace('ls', 'list')}"
            options = {option for p in EVERY[name].params for option in (*p.opts, *p.secondary_opts)}
            assert {
                word for word in rest if re.match(r"--?[a-z]", word) and not word[1].isdigit()
            } <= options, line


def test_the_help_lists_every_command_and_nothing_that_is_not_there(
    capsys: pytest.CaptureFixture[str],
) -> None:
    for line in ("", "--help", "-h"):
        status, out, err = run(capsys, line)
        assert (status, err) == (0, "")
        listed = re.findall(
            r"^  (\w+)  +", out[out.index("getting started:") : out.index("`millpond COMMAND")], re.M
        )
        assert listed == list(root.list_commands(click.Context(root)))
        assert listed[:3] == ["topic", "produce", "consume"]


@pytest.mark.parametrize("path", ["millpond", *EVERY])
def test_no_line_of_a_help_is_cut_off(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    _, out, _ = run(capsys, f"{path.removeprefix('millpond')} --help")
    if path == "millpond":
        assert [line for line in out.splitlines() if len(line) > 80] == []
        return
    assert [line for line in out.splitlines()[1:] if re.search(r"[a-z,]\.\.\.$", line)] == []
    for command in getattr(EVERY[path], "commands", {}).values():
        first_sentence = re.split(r"(?<=\.)\s", command.help)[0]
        assert "".join(first_sentence.split()) in "".join(out.split())


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("worker", "millpond tasks run MODULE:APP"),
        ("tasks worker", "millpond tasks run MODULE:APP"),
        ("-A shop worker -l info", "start a worker with"),
        ("--app=shop beat", "there is no scheduler to start"),
        ("-A shop", "the app is an argument"),
        ("tasks -A shop run", "the app is an argument"),
        ("tasks run -A shop", "the app is an argument"),
        ("inspect active", "millpond tasks status"),
        ("flower", "console"),
        ("purge", "millpond tasks cancel APP --state queued"),
        ("tasks purge shop", "millpond tasks purge-failed APP"),
    ],
)
def test_what_celerys_users_type_gets_our_word_for_it(
    capsys: pytest.CaptureFixture[str], line: str, advice: str
) -> None:
    assert advice in refused(capsys, line)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        *((f"tasks enqueue shop add --args {text}", "a JSON object") for text in ("[1]", "{a", '{"a":NaN}')),
        *(
            (f"consume orders --last 3 {other}", "exclude each other")
            for other in ("--group g", "--from beginning", "--until 5", "--max-records 2")
        ),
        ("consume orders --last 3 --isolation uncommitted", "only committed"),
        ("consume orders --last 10001", "not in the range"),
    ],
)
def test_arguments_that_cannot_be_followed_are_refused_before_connecting(
    capsys: pytest.CaptureFixture[str], line: str, reason: str
) -> None:
    assert reason in refused(capsys, f"{line} {NOWHERE}")


def test_the_version_is_that_of_the_package(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(capsys, "--version") == (0, f"millpond {millpond.__version__}\n", "")


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("topc", "'topc' is not a command (did you mean 'topic'?); see: millpond --help"),
        ("--frob", "see: millpond --help"),
        ("topic", "Missing command; see: millpond topic --help"),
        ("topic frob", "see: millpond topic --help"),
        ("topic create", "see: millpond topic create --help"),
        ("topic create t --partitions 0", "--partitions"),
        ("topic create t --partitions many", "--partitions"),
        ("topic reassign t --partition 0", "--replicas"),
        ("topic reassign t --partition 0 --replicas 1,b", "'1,b' is not a list of broker ids"),
        ("topic reassign t --partition 0 --replicas 1,9999999999", "--replicas"),
        ("cluster elect-leaders --unclean", "need --topic"),
        ("broker --alone data-4", "data-4"),
        ("cluster drain", "BROKER"),
        ("cluster forget", "BROKER"),
        ("topic create t --config a", "'a' is not of the form KEY=VALUE"),
        ("topic create t --config a=1 --config a=2", "'a' is set twice"),
        ("topic alter t", "nothing to change"),
        ("topic alter t --config a=1 --unset a", "both set and unset"),
        ("topic trim t", "--before"),
        ("topic trim t --before never", "'never' is not a time"),
        ("topic list -b nowhere:x", "--bootstrap"),
        ("topic list -o xml", "--output"),
        ("topic list --timeout 0", "--timeout"),
        ("produce", "TOPIC"),
        ("produce t /nowhere/at/all", "/nowhere/at/all"),
        ("produce t /", "/"),
        ("produce t --acks some", "--acks"),
        ("produce t --compression snappy", "--compression"),
        ("produce t --key a --key-separator :", "exclude each other"),
        ("consume t --group g --key a", "--group excludes a search"),
        ("produce t --input json --key a", "omit --key and --key-separator"),
        ("produce t --header h", "'h' is not of the form NAME=VALUE"),
        ("consume", "TOPIC"),
        ("consume t --from middle", "'middle' is not a time"),
        ("consume t --print key,size", "'size' is not one of topic"),
        ("consume t --max-records -1", "--max-records"),
        ("bench", "Missing command"),
        ("up --brokers 0", "--brokers"),
        ("up --ephemeral --data d", "--ephemeral and --data exclude each other"),
        ("up --port 65530", "is too high: each further broker adds 10"),
        ("up --restart maybe", "see: millpond up --help"),
        ("bench produce --records 0", "--records"),
        ("completion tcsh", "tcsh"),
    ],
)
def test_a_command_line_that_means_nothing_is_one_line_and_exit_2(
    capsys: pytest.CaptureFixture[str], line: str, says: str
) -> None:
    assert says in refused(capsys, line)


def test_a_partition_can_be_reassigned_to_the_greatest_broker_id() -> None:
    words = ["t", "--partition", "0", "--replicas", "1,2147483647"]
    with EVERY["millpond topic reassign"].make_context("reassign", words) as context:
        assert context.params["replicas"] == (1, 2147483647)


def test_an_unexpected_error_is_printed_in_one_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("all\nwrong")

    monkeypatch.setattr("millpond.cli.commands.cluster.with_client", fail)
    line = refused(capsys, "cluster brokers", status=1)
    assert (
        line
        == "millpond: unexpected RuntimeError: all wrong; set MILLPOND_TRACEBACK=1 to see where it happened"
    )
    monkeypatch.setenv("MILLPOND_TRACEBACK", "1")
    with pytest.raises(RuntimeError, match="all"):
        cli.main(["cluster", "brokers"])


@pytest.mark.parametrize("error", errors.ERRORS.values())
def test_every_error_has_its_line(error: type[errors.MillpondError]) -> None:
    """A hint that names a fact the error does not have would be an error of its own."""
    inner = errors.UnknownTopic(topic="t")
    values: dict[str, Any] = {"tried": {"b1:7070": "refused"}, "failed": {0: inner}, "first": inner}
    values["remedy"] = "run: millpond group reset-offsets"
    names = inspect.signature(error).parameters
    assert described(error(**{name: values.get(name, 1) for name in names}))


# --- what is not installed -------------------------------------------------------------------------------


@pytest.fixture
def without(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Packages that are not there, for whoever looks."""
    missing: set[str] = set()
    look = importlib.util.find_spec

    def find(name: str) -> ModuleSpec | None:
        return None if name in missing else look(name)

    monkeypatch.setattr(cli, "find_spec", find)
    return missing


@pytest.mark.parametrize("package", ["click", "rich"])
def test_without_the_cli_extra_every_command_says_how_to_get_it(
    capsys: pytest.CaptureFixture[str], without: set[str], package: str
) -> None:
    without.add(package)
    line = refused(capsys, "topic list")
    assert line == "millpond topic needs the cli extra: pip install 'millpond[cli]'"
    assert run(capsys, "--version")[0] == 0


@pytest.mark.parametrize("package", ["click", "pysyncobj"])
def test_without_the_broker_extra_broker_says_how_to_get_it(
    capsys: pytest.CaptureFixture[str], without: set[str], package: str
) -> None:
    without.add(package)
    line = refused(capsys, "broker --config x.toml")
    assert line == "millpond broker needs the broker extra: pip install 'millpond[broker,cli]'"


# --- as a process ------------------------------------------------------------------------------------------

COMMAND = [sys.executable, "-m", "millpond"]


WITHIN = """
import sys
from millpond import cli
from millpond.cli.commands import cluster
def work(*_): exec({script!r})
cluster.with_client = work
sys.exit(cli.main(["cluster", "brokers"]))
"""
"""A command that does something else than ask a cluster."""


def failed(line: str, **environment: str) -> str:
    """The one line of a process that failed. One of its own: grpc and its loop are not for this one."""
    done = subprocess.run(
        [*COMMAND, *line.split()],
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (1, "", 1), done.stderr
    return done.stderr.rstrip()


def test_a_relative_time_is_not_taken_for_an_option() -> None:
    """It gets as far as the cluster, which is not there."""
    assert "no broker could be reached" in failed(f"consume t --from -1h {NOWHERE}")


def test_a_cluster_that_is_not_there_is_named_with_what_to_do() -> None:
    assert failed(f"topic ls {NOWHERE}") == (
        "millpond: no broker could be reached: 127.0.0.1:1 (connection refused);"
        " start one with: millpond broker --config FILE (or several on this machine: millpond up),"
        " or name another one with -b HOST:PORT"
    )


def test_a_disk_without_room_for_records_or_rows_is_one_line_too() -> None:
    script = "from millpond.cli.output import print_table\nwhile True: print_table(['A'], [[1]])"
    with open("/dev/full", "w") as full:  # noqa: PTH123 - a device, as a shell would open it
        done = subprocess.run(
            [sys.executable, "-c", WITHIN.format(script=script)],
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
            timeout=60,
        )
    assert done.returncode == 1
    assert done.stderr == "millpond: input or output failed: No space left on device\n"


def test_the_environment_names_the_cluster_where_the_line_does_not() -> None:
    elsewhere = {"MILLPOND_BOOTSTRAP": "127.0.0.1:2"}
    assert "127.0.0.1:2 (" in failed("cluster status --timeout 0.2", **elsewhere)
    assert "127.0.0.1:1 (" in failed(f"cluster status {NOWHERE}", **elsewhere)


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_is_a_script_of_that_shell(shell: str) -> None:
    done = subprocess.run(
        [*COMMAND, "completion", shell], capture_output=True, text=True, check=True, timeout=60
    )
    assert "_MILLPOND_COMPLETE" in done.stdout
    assert shell in done.stdout


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("millpond to", ["topic", "token"]),
        ("millpond topic de", ["delete", "describe"]),
        ("millpond consume t --no", ["--no-follow", "--no-tls"]),
        ("millpond produce t --acks ", ["all", "leader", "none"]),
    ],
)
def test_shell_completion_lists_what_may_follow(words: str, expected: list[str]) -> None:
    environment = {
        **os.environ,
        "_MILLPOND_COMPLETE": "bash_complete",
        "COMP_WORDS": words,
        "COMP_CWORD": str(words.count(" ")),
    }
    done = subprocess.run(COMMAND, env=environment, capture_output=True, text=True, check=True, timeout=60)
    assert [line.partition(",")[2] for line in done.stdout.splitlines()] == expected


def test_ctrl_c_ends_a_command_that_waits_quietly_with_130() -> None:
    """A listener that accepts and says nothing keeps the command waiting for as long as it lasts."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        with subprocess.Popen(
            [*COMMAND, "topic", "list", "-b", address, "--timeout", "60"],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        ) as process:
            listener.settimeout(60)
            connection, _ = listener.accept()
            with connection:
                process.send_signal(signal.SIGINT)
                assert process.communicate(timeout=60) == (b"", b"")
        assert process.returncode == 130


def test_help_loads_neither_grpc_nor_rich() -> None:
    """They are slow to load, and a prompt waits for this."""
    script = (
        "import sys; from millpond.cli import main; status = main(sys.argv[1:]);"
        "print(status, *sorted({'grpc', 'google.protobuf', 'rich'} & sys.modules.keys()), file=sys.stderr)"
    )
    done = subprocess.run(
        [sys.executable, "-c", script, "consume", "--help"],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert done.stderr == "0\n"


def test_a_disk_without_room_for_the_output_is_one_line() -> None:
    with open("/dev/full", "w") as full:  # noqa: PTH123 - a device, as a shell would open it
        done = subprocess.run(
            [*COMMAND, "--help"], stdout=full, stderr=subprocess.PIPE, text=True, check=False, timeout=60
        )
    assert done.returncode == 1
    assert done.stderr == "millpond: cannot write the output: No space left on device\n"


def test_messages_never_go_to_standard_output_even_without_a_standard_error() -> None:
    """Some schedulers start programs so; what a pipe reads there is to be data and nothing else."""
    command = ["sh", "-c", '"$@" 2>&-', "sh", *COMMAND, "nonsense"]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False, timeout=60)
    assert (done.returncode, done.stdout) == (2, "")


def test_a_broker_with_a_bad_configuration_is_one_line_and_exit_2(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    path = tmp_path_factory.mktemp("broker") / "broker.toml"
    path.write_text("[broker]\nid = 0\n")
    done = subprocess.run(
        [*COMMAND, "broker", "--config", str(path)], capture_output=True, text=True, check=False, timeout=60
    )
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.count("\n") == 1
    assert "broker.id" in done.stderr


@pytest.mark.parametrize("encoding", ["iso8859-1", "ascii"])
def test_a_terminal_that_is_not_utf_8_shows_help_and_tables(encoding: str) -> None:
    script = (
        "import sys; from millpond.cli import main; from millpond.cli.output import print_table;"
        "main(['--help']); main(['produce', '--help']); print_table(['RACK'], [['Łódź']])"
    )
    done = subprocess.run(
        [sys.executable, "-c", script],
        env=os.environ | {"PYTHONIOENCODING": encoding},
        capture_output=True,
        check=True,
        timeout=60,
    )
    out = done.stdout.decode("iso8859-1")
    assert done.stderr == b""
    assert "--bootstrap HOST:PORT[,...]" in out
    assert out.splitlines()[-1] == ("?ód?" if encoding == "iso8859-1" else "??d?")


@pytest.mark.new_interpreter
def test_a_command_that_imports_the_sdk_early_still_silences_the_log_of_grpc(monkeypatch):
    monkeypatch.delenv("GRPC_VERBOSITY")
    script = "import os, millpond.cli as cli; cli.main(['produce', '-h']); print(os.getenv('GRPC_VERBOSITY'))"
    printed = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60)
    assert printed.splitlines()[-1] == "NONE"

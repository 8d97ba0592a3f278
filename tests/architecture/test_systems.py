"""What differs between Linux, macOS and Windows lives in one module each of client, broker and gateways.

mypy finds the names that a system lacks (`make systems`). This also finds what it cannot: asking for
the system, probing for a name, and calls that exist everywhere but do not do the same.
"""

import ast
import re
from pathlib import Path

import pytest

from tests.architecture import rules
from tests.architecture.rules import Module

ROOT = Path(__file__).parents[2]
HOMES = (
    "millpond._platform.system",
    "millpond_broker.platforms",
    "millpond_gateway.shared.platforms",
    "millpond._platform.systemd",
)
"""The last is what only Linux has, and brokers and commands share."""

NOT_ON_MACOS = re.compile(
    r"sys\.platform|os\.name|platform\.system|ctypes.*|msvcrt.*|_winapi.*|select\.(e?poll|kqueue)"
    r"|os\.(f(data)?sync|waitid|pipe2|posix_f\w+|sched_\w+|pidfd_open|eventfd|\w+xattr|O_(DIRECT|TMPFILE|NOATIME))"
    r"|time\.CLOCK_BOOTTIME|socket\.TCP_(KEEPIDLE|KEEPALIVE|USER_TIMEOUT|QUICKACK|CORK|INFO)"
    r"|resource\.(RLIMIT_AS|prlimit|setrlimit)|fcntl\.F_(FULLFSYNC|SETSIG|OFD_\w+)"
)
"""Names that tell systems apart, or that macOS lacks or gives another meaning."""
NOT_ON_WINDOWS = re.compile(
    r"(fcntl|resource|termios|pwd|grp|pty|tty)(\..*)?|select\.\w+|time\.(clock_gettime|CLOCK_\w+)"
    r"|os\.(fork|register_at_fork|killpg|waitpid|get[ue]+id|pread|pwritev?|O_(CLOEXEC|DIRECTORY|NONBLOCK))"
    r"|signal\.(SIG(HUP|KILL|STOP|CONT|PIPE|ALRM|USR\d|BREAK)|pthread_sigmask|setitimer|alarm)"
    r"|socket\.AF_UNIX|asyncio\.(open_unix_connection|start_unix_server)"
)
METHODS_NOT_ON_WINDOWS = {"add_signal_handler", "remove_signal_handler", "sendmsg", "connect_read_pipe"}
SYSTEM_MODULES = {"os", "time", "select", "signal", "socket", "fcntl", "resource"}


def findings(module):
    if module.name in HOMES:
        return []
    is_client = rules.within(module.name, (rules.CLIENT,))

    def differs(name):
        return NOT_ON_MACOS.fullmatch(name) or (is_client and NOT_ON_WINDOWS.fullmatch(name))

    found = {each.line: each.target for each in module.imports if differs(each.target)}
    for node in module.all_of(ast.Attribute, ast.Call, ast.Constant):
        match node:
            case ast.Attribute(attr=name) if not (origin := module.origin(node)).startswith(HOMES):
                is_special = differs(origin) and ast.unparse(node).partition(".")[0] in module.aliases
                if is_special or (is_client and name in METHODS_NOT_ON_WINDOWS):
                    found[node.lineno] = origin or name
            case ast.Call(func=ast.Name(id="hasattr" | "getattr"), args=[ast.Name(id=owner), name, *_]):
                if module.aliases.get(owner) in SYSTEM_MODULES and isinstance(name, ast.Constant):
                    found[node.lineno] = f"{owner}.{name.value}"
            case ast.Constant(value=str(text)) if text.startswith(("/proc/", "/sys/")):
                found[node.lineno] = text
    return [module.at(line, f"{what} differs between systems") for line, what in found.items()]


def test_only_one_module_of_each_package_knows_how_systems_differ():
    paths = [path for root in rules.SOURCE_ROOTS for path in (ROOT / root).rglob("*.py")]
    modules = [rules.module_at(path) for path in paths]
    assert set(HOMES) <= {module.name for module in modules}
    found = [finding for module in modules for finding in findings(module)]
    assert not found, "\n".join(["", *found])


@pytest.mark.parametrize(
    ("source", "broker_may"),
    [
        ("import sys\nsys.platform", False),
        ("from os import fsync", False),
        ("import socket\nhasattr(socket, 'TCP_FASTOPEN')", False),
        ("open('/proc/self/statm')", False),
        ("import fcntl", True),
        ("import signal as s\ns.SIGHUP", True),
        ("running().add_signal_handler(2, print)", True),
    ],
)
def test_a_planted_difference_is_found(source, broker_may):
    assert len(findings(Module("client/src/millpond/x.py", source))) == 1
    assert len(findings(Module("broker/src/millpond_broker/x.py", source))) == (0 if broker_may else 1)

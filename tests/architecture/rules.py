"""What the tree may look like: tables first, then the checks that hold a module against them.

A check is a pure function of a `Module` (a path below the project's root, and its source) and
returns findings as lines of text, so that a test can plant a violation as a string. The tables are
what one edits: a layer, a crossing or an exception is a line in them, with its reason.
"""

from __future__ import annotations

import ast
import io
import re
import tokenize
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from graphlib import CycleError, TopologicalSorter
from pathlib import Path, PurePosixPath
from types import MappingProxyType
from typing import Final, NamedTuple

# --- the tables ------------------------------------------------------------------------------

SOURCE_ROOTS: Final = ("client/src", "broker/src")
"""Where packages live; the rules on layers and fences hold here."""

HAND_WRITTEN_ROOTS: Final = (*SOURCE_ROOTS, "tests", "bench", "deploy", "docs")
"""Where the rules on form hold."""

GENERATED: Final = re.compile(r".*/v1/.*_pb2\.pyi?$")


class Unit(NamedTuple):
    """One line of the layer table: what may be imported freely from within and from above."""

    name: str
    layer: int


_SDK: Final = Unit("the SDK's surface", 7)
_BROKER: Final = Unit("the broker", 12)
_BROKER_TOP: Final = Unit("the broker's top", 14)

CLIENT: Final = "millpond"
BROKER: Final = "millpond_broker"
GATEWAY: Final = "millpond_gateway"

UNITS: Final[Mapping[str, Unit]] = MappingProxyType(
    {
        "millpond.wire": Unit("wire", 0),
        "millpond.v1": Unit("v1", 0),
        "millpond._platform": Unit("_platform", 1),
        "millpond._serde": Unit("_serde", 1),
        "millpond._streams": Unit("_streams", 2),
        "millpond.errors": Unit("errors", 1),  # public names for the table in wire
        "millpond._core": Unit("_core", 2),
        "millpond._jobs": Unit("_jobs", 2),
        "millpond._runtime": Unit("_runtime", 3),
        "millpond._tracing": Unit("_tracing", 3),
        "millpond._runner": Unit("_runner", 4),
        "millpond._transport": Unit("_transport", 5),
        "millpond._local": Unit("_local", 5),
        "millpond._transactions": Unit("_transactions", 6),
        "millpond": _SDK,  # the package itself; a module that is not in this table is a finding
        "millpond.producer": _SDK,
        "millpond.transaction": _SDK,
        "millpond.changes": _SDK,
        "millpond.consumer": _SDK,
        "millpond.group_consumer": _SDK,
        "millpond.stats": _SDK,
        "millpond.tracing": _SDK,
        "millpond.receipts": _SDK,
        "millpond.worker": _SDK,
        "millpond.runner": _SDK,
        "millpond.table": _SDK,
        "millpond.lazy_table": _SDK,
        "millpond.schedules": _SDK,
        "millpond.serde": _SDK,
        "millpond.converter": _SDK,
        "millpond._api": _SDK,
        "millpond.admin": _SDK,
        "millpond.backup": _SDK,
        "millpond.mirror": _SDK,
        "millpond.client": _SDK,
        "millpond.gateways": _SDK,
        "millpond.sync": _SDK,
        "millpond.testing": _SDK,
        "millpond.tasks": _SDK,
        "millpond.sentry": _SDK,
        "millpond.pydantic_ai": _SDK,
        "millpond.embedded": Unit("embedded", 7),
        "millpond.sqlalchemy": Unit("sqlalchemy", 8),
        "millpond.cli": Unit("cli", 9),
        "millpond.django": Unit("django", 10),
        "millpond.celery": Unit("celery", 10),
        "millpond._celery_command": Unit("celery", 10),
        "millpond.__main__": Unit("the command's module", 10),
        "millpond_broker": Unit("the broker's name", 0),  # an empty package: importing it is free
        "millpond_broker.v1": Unit("the messages between brokers", 0),
        "millpond_broker.platforms": Unit("platforms", 0),
        "millpond_broker.ticks": Unit("ticks", 0),
        "millpond_broker.child_messages": Unit("child_messages", 1),
        "millpond_broker.listening": Unit("listening", 1),
        "millpond_broker.core": Unit("core", 1),
        "millpond_broker.observe": Unit("observe", 2),
        "millpond_broker.system": Unit("system", 2),
        "millpond_broker.storage": Unit("storage", 3),
        "millpond_broker.peers": Unit("peers", 3),
        "millpond_broker.metadata": Unit("metadata", 4),
        "millpond_broker.replication": Unit("replication", 5),
        "millpond_broker.cluster": Unit("cluster", 6),
        "millpond_broker.coordinators": Unit("coordinators", 6),
        "millpond_broker.access": Unit("access", 7),
        "millpond_broker.groups": Unit("groups", 8),
        "millpond_broker.schedules": Unit("schedules", 9),
        "millpond_broker.schemas": Unit("schemas", 9),
        "millpond_broker.transactions": Unit("transactions", 9),
        "millpond_broker.keys": Unit("keys", 10),
        "millpond_broker.queues": Unit("queues", 10),
        "millpond_broker.serving": Unit("serving", 11),
        "millpond_broker.erasures": Unit("erasures", 11),
        "millpond_broker.jobs": Unit("jobs", 11),
        "millpond_broker.standby": Unit("standby", 11),
        "millpond_broker.options": _BROKER,
        "millpond_broker.features": _BROKER,
        "millpond_broker.broker": _BROKER,
        "millpond_broker.rpc": Unit("rpc", 13),
        "millpond_broker.log_cleaner": Unit("the process that cleans logs", 4),
        "millpond_broker.config": _BROKER_TOP,
        "millpond_broker.app": _BROKER_TOP,
        "millpond_broker.cluster_setup": _BROKER_TOP,
        "millpond_broker.tls_setup": _BROKER_TOP,
        "millpond_broker.stopped": _BROKER_TOP,
        "millpond_broker.__main__": _BROKER_TOP,
        "millpond_gateway": Unit("the gateways' name", 0),  # an empty package
        "millpond_gateway.shared": Unit("what gateways share", 1),
        "millpond_gateway.http": Unit("the HTTP gateway", 2),
        "millpond_gateway.mqtt": Unit("the MQTT gateway", 2),
        "millpond_gateway.kafka": Unit("the Kafka gateway", 2),
        "millpond_gateway.process": Unit("the process of gateways", 3),
    }
)

SHARED: Final = (
    "millpond.wire",
    "millpond.v1",
    "millpond._jobs",
    "millpond._platform",
    "millpond._streams",
)
"""The only parts of the client package that the broker may import."""


class Crossing(NamedTuple):
    """An import that is allowed although it does not point down. Lazy: only inside a function."""

    importer: str
    imported: str
    lazy: bool
    reason: str


CROSSINGS: Final = (
    Crossing("millpond_broker.app", "millpond.__version__", lazy=False, reason="one build has one version"),
    Crossing(
        "millpond.embedded",
        "millpond_broker.core",
        lazy=False,
        reason="topic settings and admission are the broker's; only users import embedded",
    ),
    Crossing(
        "millpond.embedded",
        "millpond_broker.storage",
        lazy=False,
        reason="the embedded queue is the broker's storage; only users import embedded",
    ),
    Crossing(
        "millpond.cli.definitions",
        "millpond_broker.core",
        lazy=False,
        reason="`millpond apply` tries its whole plan by the brokers' own rules before it changes anything",
    ),
    Crossing(
        "millpond.cli.definitions.planning_queues",
        "millpond_broker.queues.web_requests",
        lazy=False,
        reason="likewise, for the address of a webhook",
    ),
    Crossing(
        "millpond.tasks.backends.directory",
        "millpond.embedded",
        lazy=True,
        reason="an app with a directory keeps its jobs in embedded queues, and loads them only then",
    ),
    Crossing(
        "millpond._local",
        "millpond_broker.config",
        lazy=True,
        reason="what is set wrong is said by whoever starts brokers, not by a broker that ends",
    ),
    Crossing(
        "millpond.cli.commands.broker",
        "millpond_broker.app",
        lazy=True,
        reason="`millpond broker` runs a broker in its own process, and loads it only then",
    ),
    Crossing(
        "millpond.cli.commands.backup",
        "millpond_broker.stopped",
        lazy=True,
        reason="`millpond backup --data-dir` runs a broker in its own process, and loads it only then",
    ),
    Crossing(
        "millpond.cli.commands.gateway",
        "millpond_gateway.process",
        lazy=True,
        reason="`millpond gateway` runs gateways in its own process, and loads them only then",
    ),
)

BY_USERS_ONLY: Final = ("millpond.embedded",)
"""What no other module of ours imports as it loads: it pulls in the server package."""

PUBLIC: Final = (_SDK, UNITS["millpond.errors"])
"""What gateways may import: they are built on the public SDK, and use nothing else of ours."""

SANS_IO: Final = (
    "millpond.wire",
    "millpond._core",
    "millpond._serde",
    "millpond.cli.history",
    "millpond._jobs",
    "millpond.tasks._rules",
    "millpond.tasks._unowned_format",
    "millpond_broker.core",
)
WITH_IO: Final = ("millpond._jobs.host",)
"""The modules of those packages that carry out their decisions."""

IMPURE_MODULES: Final = frozenset(
    "_thread aiofiles asyncio concurrent ctypes fcntl fileinput ftplib glob http io logging mmap"
    " multiprocessing os pathlib queue random sched secrets select selectors shutil signal socket"
    " socketserver ssl subprocess tempfile threading time urllib uuid".split()
)
IN_MEMORY: Final = frozenset(("urllib.parse.urlsplit", "io.BytesIO", "urllib.parse.urljoin"))
"""What these modules have that does no input or output."""
IMPURE_NAMES: Final = frozenset(
    "datetime.datetime.now datetime.datetime.today datetime.datetime.utcnow datetime.date.today"
    " sys.stdin sys.stdout sys.stderr".split()
)
IMPURE_BUILTINS: Final = frozenset("breakpoint input open print".split())


class Fence(NamedTuple):
    """A foreign package, and the few modules that may import it."""

    foreign: str
    inside: tuple[str, ...]


_PROTOBUF_USERS: Final = (
    "millpond.v1",
    "millpond._transport",
    "millpond_broker.rpc",
    "millpond_broker.schemas.checker",  # users' own messages, not ours
    "millpond.wire.schemas.protobuf",  # likewise
    "millpond.wire.schemas.json_codecs",  # likewise
    "millpond_broker.metadata.command_codec",
    "millpond_broker.metadata.mapper",
    "millpond_broker.metadata.raft.codec",
    "millpond_broker.standby.summary",  # a mirror stores one of the API's messages
)
FENCES: Final = (
    Fence("grpc", ("millpond._transport", "millpond_broker.rpc")),
    Fence("opentelemetry", ("millpond._tracing",)),
    Fence("grpc_health", ("millpond_broker.rpc",)),
    Fence("grpc_reflection", ("millpond_broker.rpc",)),
    Fence("prometheus_client", ("millpond_broker.observe",)),
    Fence(
        "cryptography",
        (
            "millpond._local.certificates",
            "millpond_broker.access.certificates",
            "millpond_broker.rpc.peers.direct_frames",
        ),
    ),
    Fence("h2", ("millpond._transport.connection.http2",)),
    Fence("h11", ("millpond_broker.observe.http",)),
    Fence("obstore", ("millpond.backup.bucket",)),
    Fence("cronsim", ("millpond.wire.cron",)),
    Fence("dns", ("millpond_broker.rpc.peers.shared_names",)),
    Fence("pysyncobj", ("millpond_broker.metadata.raft.library",)),
    Fence("google.protobuf", _PROTOBUF_USERS),
    Fence("millpond.v1", _PROTOBUF_USERS),
    Fence("millpond_broker.v1", _PROTOBUF_USERS),
    Fence("fastavro", ("millpond.serde",)),
    Fence("grpc_tools", ("millpond_broker.schemas.checker.protobuf",)),
    Fence("jsonschema_rs", ("millpond_broker.schemas.checker", "millpond.wire.schemas.json_schema")),
    *(
        Fence(name, ("millpond.celery", "millpond._celery_command"))
        for name in ("amqp", "billiard", "celery", "kombu")
    ),
    Fence("django", ("millpond.django",)),
    Fence("django_tasks", ("millpond.django.framework",)),
    Fence("asgiref", ("millpond.django",)),
    Fence("pydantic_ai", ("millpond.pydantic_ai",)),
    Fence("sqlalchemy", ("millpond.sqlalchemy",)),
    Fence("sentry_sdk", ("millpond.sentry",)),
    Fence("gevent", ("millpond._runtime.green", "millpond.celery._green_limits")),
    Fence("greenlet", ("millpond._runtime.green",)),
    Fence("click", ("millpond.cli", "millpond._celery_command")),
    Fence("yaml", ("millpond.cli.definitions", "millpond.cli.yaml_text")),
    Fence("watchfiles", ("millpond.cli.reloading",)),
    Fence("rich", ("millpond.cli",)),
    Fence("nanoarrow", ("millpond._core.consumer.arrow",)),
    Fence("pydantic", ("millpond._serde.typed_json",)),
    Fence(
        "msgspec",
        (
            "millpond_broker.core.metadata.snapshot",
            "millpond._serde.exact_decimals",
            "millpond._serde.older_records",
            "millpond._serde.open_json",
            "millpond._serde.partial_updates",
            "millpond._core.tables.stored_values",
            "millpond._serde.type_tags",
            "millpond._serde.typed_json",
            "millpond._jobs",
            "millpond.cli.csv_rows",
            "millpond.cli.json_values",
            "millpond.tasks",
            "millpond.django",
            "millpond_broker.child_messages",
            "millpond_broker.jobs",
            "millpond_broker.schemas.registry",
            "millpond_gateway.http",
            "millpond_gateway.mqtt.queues",
            "millpond_gateway.shared.queue_settings",
        ),
    ),
    Fence("starlette", ("millpond_gateway.http",)),
    Fence("uvicorn", ("millpond_gateway.http.server",)),
    Fence("kio", ("millpond_gateway.kafka",)),
    Fence("aiokafka", ("millpond_gateway.kafka.protocol.records",)),
    Fence(
        "cramjam",
        (
            "millpond.wire.records.compression",
            "millpond_gateway.kafka.protocol.compression",
        ),
    ),
    Fence("re2", ("millpond_gateway.kafka.groups.patterns",)),
    Fence("wsproto", ("millpond_gateway.mqtt.websocket",)),
)

THROUGH_FILE_LAYER: Final = ("millpond_broker.storage", "millpond_broker.metadata", "millpond.embedded")
FILE_LAYER: Final = "millpond_broker.storage.files"
RAW_FILE_MODULES: Final = frozenset("aiofiles fcntl fileinput glob io mmap shutil tempfile".split())
OS_WITHOUT_FILES: Final = frozenset("PathLike fspath getpid register_at_fork".split())
PATH_IO: Final = frozenset(
    "chmod exists glob hardlink_to is_dir is_file iterdir lstat mkdir read_bytes read_text rename"
    " rglob rmdir samefile stat symlink_to touch unlink walk write_bytes write_text".split()
)
"""Methods of Path that reach the disk. Those the file layer has too are known by their receiver."""

RUN_OTHER_TESTS: Final = (
    "tests/property/test_metadata_world.py",
    "tests/property/test_replication_mutants.py",
)
"""They plant a bug, and show that a certain test then fails."""

WITHOUT_CIRCLES: Final = ("millpond_broker.replication", "millpond_broker.core.replication")
"""Packages whose modules form no circle of imports, not even under TYPE_CHECKING or inside a function. A
module that needs something from a higher one takes a Protocol or callbacks."""

# --- a module, as the checks see it ----------------------------------------------------------


class Import(NamedTuple):
    """One imported name, absolute and dotted. Lazy: it happens in a function, not on load."""

    target: str
    line: int
    lazy: bool


@dataclass(frozen=True)
class Module:
    """A source file. `path` is relative to the project's root, with forward slashes."""

    path: str
    source: str

    @cached_property
    def tree(self) -> ast.Module:
        return ast.parse(self.source, self.path)

    @cached_property
    def nodes(self) -> Sequence[ast.AST]:
        """All of the tree, which half a dozen checks look through."""
        return [*ast.walk(self.tree)]

    def all_of(self, *kinds: type[ast.AST]) -> Sequence[ast.AST]:
        return [node for kind in kinds for node in self._by_kind.get(kind, ())]

    @cached_property
    def _by_kind(self) -> Mapping[type[ast.AST], Sequence[ast.AST]]:
        found = defaultdict(list)
        for node in self.nodes:
            found[type(node)].append(node)
        return found

    @cached_property
    def name(self) -> str:
        """The dotted name it is imported by, or "" outside the packages."""
        for root in SOURCE_ROOTS:
            if self.path.startswith(root + "/"):
                parts = PurePosixPath(self.path).relative_to(root).with_suffix("").parts
                return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
        return ""

    @cached_property
    def imports(self) -> Sequence[Import]:
        """Every import; `from a import b` counts as one of `a.b`, which may be a module."""
        return tuple(self._imports())

    def _imports(self) -> Iterator[Import]:
        functions = self.all_of(ast.FunctionDef, ast.AsyncFunctionDef)
        for node in self.all_of(ast.Import, ast.ImportFrom):
            is_lazy = any(each.lineno <= node.lineno <= each.end_lineno for each in functions)
            if isinstance(node, ast.Import):
                for alias in node.names:
                    yield Import(alias.name, node.lineno, is_lazy)
            else:
                base = self._base(node)
                for alias in node.names:
                    yield Import(f"{base}.{alias.name}", node.lineno, is_lazy)

    @cached_property
    def dynamic_imports(self) -> Sequence[Import]:
        """The calls of `import_module` with a literal name."""
        return tuple(
            Import(node.args[0].value, node.lineno, lazy=True)
            for node in self.all_of(ast.Call)
            if self.origin(node.func) == "importlib.import_module" and isinstance(node.args[0], ast.Constant)
        )

    def _base(self, node: ast.ImportFrom) -> str:
        if not node.level:
            return node.module or ""
        package = self.name.split(".")
        if not self.path.endswith("/__init__.py"):
            package = package[:-1]
        package = package[: len(package) - (node.level - 1)]
        return ".".join([*package, node.module] if node.module else package)

    @cached_property
    def aliases(self) -> Mapping[str, str]:
        """The dotted origin of each imported name, to see through `import x as y`."""
        found = {}
        for node in self.all_of(ast.Import, ast.ImportFrom):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    top = alias.name.partition(".")[0]
                    found[alias.asname or top] = alias.name if alias.asname else top
            elif isinstance(node, ast.ImportFrom):
                for alias in node.names:
                    found[alias.asname or alias.name] = f"{self._base(node)}.{alias.name}"
        return found

    def origin(self, node: ast.expr) -> str:
        """`datetime.datetime.now` for whatever way it was imported and written; "" if unknown."""
        if isinstance(node, ast.Name):
            return self.aliases.get(node.id, node.id)
        if isinstance(node, ast.Attribute):
            owner = self.origin(node.value)
            return f"{owner}.{node.attr}" if owner else ""
        return ""

    @cached_property
    def comments(self) -> Mapping[int, str]:
        """The comment of each line that has one."""
        tokens = tokenize.generate_tokens(io.StringIO(self.source).readline)
        return {token.start[0]: token.string for token in tokens if token.type == tokenize.COMMENT}

    def at(self, line: int, finding: str) -> str:
        return f"{self.path}:{line}: {finding}"


@cache
def module_at(path: Path) -> Module:
    """A file of this checkout. The tests of this folder share it, so that it is parsed once."""
    return Module(path.relative_to(Path(__file__).parents[2]).as_posix(), path.read_text(encoding="utf-8"))


def within(name: str, packages: str | Sequence[str]) -> bool:
    """Whether a dotted name is one of the packages or lies in one."""
    wanted = (packages,) if isinstance(packages, str) else packages
    return any(name == package or name.startswith(package + ".") for package in wanted)


# --- layers ----------------------------------------------------------------------------------


def unit_of(name: str) -> Unit | None:
    """The unit of a module of ours; None for a module that the table does not know."""
    parts = name.split(".")
    if len(parts) == 1:
        return UNITS.get(name)
    return UNITS.get(".".join(parts[:2]))


def _unit_of_import(target: str) -> Unit | None:
    # `from millpond import Record` names no module: what it reaches is the package itself.
    return unit_of(target) or UNITS.get(target.partition(".")[0])


def check_layers(module: Module) -> list[str]:
    """Imports point down or are a named crossing; the broker sees only what is shared."""
    if not module.name:
        return []
    own = unit_of(module.name)
    if own is None:
        return [module.at(1, f"{module.name} has no layer: give it a line in UNITS")]
    return [
        module.at(found.line, finding)
        for found in (*module.imports, *module.dynamic_imports)
        if (finding := _layer_finding(module.name, own, found)) is not None
    ]


def _layer_finding(importer: str, own: Unit, found: Import) -> str | None:
    if not within(found.target, (CLIENT, BROKER, GATEWAY)):
        return None
    crossing = crossing_of(importer, found.target)
    if crossing is not None:
        if crossing.lazy and not found.lazy:
            return f"the crossing to {found.target} belongs inside a function"
        return None
    by_user = found.lazy or within(importer, BY_USERS_ONLY)
    if within(found.target, BY_USERS_ONLY) and not by_user:
        return f"{found.target} is for users to import: it loads the server package"
    if within(importer, GATEWAY) and not within(found.target, GATEWAY):
        is_public = _unit_of_import(found.target) in PUBLIC
        return None if is_public else f"gateways are built on the SDK and may not use {found.target}"
    if within(found.target, GATEWAY) and not within(importer, GATEWAY):
        return f"{found.target} is a gateway, and this is no named crossing"
    if within(importer, BROKER) and within(found.target, CLIENT):
        return None if within(found.target, SHARED) else f"the broker may not use {found.target}"
    if within(importer, CLIENT) and within(found.target, BROKER):
        return f"{found.target} is the server's, and this is no named crossing"
    other = _unit_of_import(found.target)
    assert other is not None, "each package has a line of its own"
    if own == other:
        return None
    if other.layer >= own.layer:
        theirs = f"{other.name} [{other.layer}]"
        return f"{own.name} [{own.layer}] may not import {found.target} of {theirs}"
    return None


def crossing_of(importer: str, target: str) -> Crossing | None:
    """The named crossing that this import is, if it is one."""
    for crossing in CROSSINGS:
        if within(importer, crossing.importer) and within(target, crossing.imported):
            return crossing
    return None


def circle_in(package: str, modules: Sequence[Module]) -> list[str]:
    """Modules of the package that import each other in a circle, the first repeated; empty if none do."""
    members = {module.name: module for module in modules if within(module.name, package)}
    graph: TopologicalSorter[str] = TopologicalSorter()
    for name, module in members.items():
        for found in module.imports:
            # The target is a module, or a name in a module.
            imported = found.target if found.target in members else found.target.rpartition(".")[0]
            if imported in members:
                graph.add(imported, name)
    try:
        graph.prepare()
    except CycleError as error:
        _message, circle = error.args
        return circle
    return []


# --- fences ----------------------------------------------------------------------------------


def check_fences(module: Module) -> list[str]:
    """Each foreign package is imported only where the table says."""
    if not module.name:
        return []
    return [
        module.at(found.line, f"{fence.foreign} belongs in {', '.join(fence.inside)} only")
        for found in module.imports
        for fence in FENCES
        if within(found.target, fence.foreign) and not within(module.name, fence.inside)
    ]


def check_sans_io(module: Module) -> list[str]:
    """No file, socket, clock, randomness, thread or logger where decisions are made."""
    if not within(module.name, SANS_IO) or module.name in WITH_IO:
        return []
    findings = [
        module.at(found.line, f"{found.target} has no place in a sans-IO package")
        for found in module.imports
        if found.target.partition(".")[0] in IMPURE_MODULES and found.target not in IN_MEMORY
    ]
    for node in module.nodes:
        if isinstance(node, ast.Attribute) and module.origin(node) in IMPURE_NAMES:
            findings.append(module.at(node.lineno, f"{module.origin(node)} is not sans-IO"))
        elif isinstance(node, ast.Name) and module.origin(node) in IMPURE_NAMES | IMPURE_BUILTINS:
            findings.append(module.at(node.lineno, f"{node.id} is not sans-IO"))
    return findings


def check_file_layer(module: Module) -> list[str]:
    """Storage and what stands on it reach the disk through the one injectable file layer."""
    if not within(module.name, THROUGH_FILE_LAYER) or module.name == FILE_LAYER:
        return []
    findings = {
        found.line: found.target
        for found in module.imports
        if found.target.partition(".")[0] in RAW_FILE_MODULES or _names_file_function(found.target)
    }
    for node in module.nodes:
        if isinstance(node, ast.Attribute) and _names_file_function(module.origin(node)):
            findings.setdefault(node.lineno, module.origin(node))
        elif isinstance(node, ast.Call) and _reaches_disk(module, node.func):
            findings.setdefault(node.lineno, f"{ast.unparse(node.func)}()")
    return [module.at(line, f"{what} goes around the file layer") for line, what in findings.items()]


def _names_file_function(origin: str) -> bool:
    # All of `os` counts but a few names: what it grows is more likely to be about files than not.
    module, _, name = origin.partition(".")
    return module == "os" and bool(name) and name.partition(".")[0] not in OS_WITHOUT_FILES


def _reaches_disk(module: Module, called: ast.expr) -> bool:
    if isinstance(called, ast.Name):
        return called.id == "open" and not _defines(module, "open")
    if not isinstance(called, ast.Attribute):
        return False
    receiver = called.value
    word = receiver.attr if isinstance(receiver, ast.Attribute) else module.origin(receiver)
    if called.attr == "open":  # Log.open and files.open are ours; a path's is not
        return word.endswith(("path", "directory")) or isinstance(receiver, ast.BinOp | ast.Call)
    return called.attr in PATH_IO and not word.lower().endswith("files")


def _defines(module: Module, name: str) -> bool:
    return any(isinstance(node, ast.FunctionDef) and node.name == name for node in module.tree.body)


# --- form ------------------------------------------------------------------------------------

_EXEMPTION: Final = re.compile(r"#\s*(noqa|type:\s*ignore|pragma:\s*no cover)\b")
_EXEMPTION_WITH_REASON: Final = re.compile(
    r"""\#\s*(?: noqa:\s*[A-Z]+[0-9]+ (?:,\s*[A-Z]+[0-9]+)*
             | type:\s*ignore\[[^\]]+\]
             | pragma:\s*no\ cover )
        \s*(?: - | \# | : )\s*\S""",
    re.VERBOSE,
)


def check_exemptions(module: Module) -> list[str]:
    """A comment that silences a tool names the rule, and the reason on the same line."""
    lines = (line for line in module.source.splitlines() if "#" in line and _EXEMPTION.search(line))
    if all(_EXEMPTION_WITH_REASON.search(line) for line in lines):
        return []  # tokenizing is slow, and only needed to tell a suspect comment from a text
    return [
        module.at(line, "says which rule it silences, but not why (or not even which)")
        for line, comment in module.comments.items()
        if _EXEMPTION.search(comment) and not _EXEMPTION_WITH_REASON.search(comment)
    ]


_MAYBE_BROAD: Final = re.compile(r"^ *except\b(?::|.*Exception|.*\($).*", re.MULTILINE)
_WORDS_IN_A_COMMENT: Final = re.compile(r"#.*[a-z]{2,} +[a-z]")


def check_broad_except(module: Module) -> list[str]:
    """An except for everything says why on its line."""
    if all(_WORDS_IN_A_COMMENT.search(line) for line in _MAYBE_BROAD.findall(module.source)):
        return []  # most files need not be parsed
    return [
        module.at(node.lineno, "a broad except gives its reason on its line")
        for node in module.all_of(ast.ExceptHandler)
        if _is_broad(node.type) and not _WORDS_IN_A_COMMENT.search(module.comments.get(node.lineno, ""))
    ]


def _is_broad(caught: ast.expr | None) -> bool:
    if isinstance(caught, ast.Tuple):
        return any(map(_is_broad, caught.elts))
    return caught is None or ast.unparse(caught) in ("Exception", "BaseException")


def check_tasks(module: Module) -> list[str]:
    """A task belongs to a group that stops it; the loop keeps none alive by itself."""
    if not module.name:
        return []
    return [
        module.at(node.lineno, "a bare task: start it in a TaskGroup or hand it to its parent")
        for node in module.all_of(ast.Call)
        if _starts_bare_task(module, node.func)
    ]


def _starts_bare_task(module: Module, called: ast.expr) -> bool:
    if module.origin(called) in ("asyncio.create_task", "asyncio.ensure_future"):
        return True
    return (
        isinstance(called, ast.Attribute)
        and called.attr == "create_task"
        and "loop" in ast.unparse(called.value)
    )


def check_test_imports(module: Module) -> list[str]:
    """What several tests need lies in a module of its own."""
    if not re.search(r"\.test_|import .*\btest_|^ +test_\w+,$", module.source, re.MULTILINE):
        return []  # most files need not be parsed
    return [
        module.at(found.line, f"imports from the tests {found.target}")
        for found in module.imports
        if found.target.startswith("tests.")
        and ".test_" in found.target
        and module.path not in RUN_OTHER_TESTS
    ]


def check_docstring(module: Module) -> list[str]:
    """Every module begins with its job and its place."""
    has_docstring = re.match(r"""(#.*\n|\n)*r?("{3}|'{3})\s*[^\s"']""", module.source)
    return [] if has_docstring else [module.at(1, "has no docstring")]


Check = Callable[[Module], list[str]]

CHECKS: Final[tuple[Check, ...]] = (
    check_layers,
    check_fences,
    check_sans_io,
    check_file_layer,
    check_exemptions,
    check_broad_except,
    check_tasks,
    check_test_imports,
    check_docstring,
)

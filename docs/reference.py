"""Generates the pages in docs/reference/api/ from the docstrings of the client: `make docs`."""

from __future__ import annotations

import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias

import griffe

DIRECTORY: Final = Path(__file__).with_name("reference") / "api"
SOURCES: Final = Path(__file__).parents[1] / "client" / "src"
Found: TypeAlias = Any
"""A class, function or attribute, as griffe has it. Which attributes it has depends on what it is."""
WIDTH: Final = 100
"""A longer signature has a line for each argument."""
NOT_GIVEN: Final = frozenset({"self", "cls", "connection"})
"""Arguments that no user gives."""


@dataclass(frozen=True)
class Part:
    """A class or function of a page, by where it is defined below `millpond`.

    name: what programs call an object of the class, or the module of a function.
    made: what programs call to get such an object, if it takes the arguments of the class.
    title: the heading, if it is not the name of the class.
    shows: the only methods that are for programs.
    own: without the methods of base classes.
    """

    path: str
    name: str = ""
    made: str = ""
    title: str = ""
    shows: tuple[str, ...] = ()
    own: bool = False


@dataclass(frozen=True)
class Page:
    """A file. `results`: modules whose public data classes are at its end."""

    name: str
    title: str
    intro: str
    parts: tuple[Part, ...]
    results: tuple[str, ...] = ()


ADMIN: Final = "client.admin"
PAGES: Final = (
    Page(
        "client",
        "Connecting",
        "More in the [quickstart](../../start/quickstart.md);"
        " for encryption and tokens, see [security](../../operate/security.md).",
        (Part("client.connect", "millpond"), Part("client.Client", "client"), Part("stats.ClientStats")),
    ),
    Page(
        "producer",
        "Producing",
        "More under [producing](../../streams/producing.md)"
        " and [transactions](../../streams/transactions.md).",
        (
            Part("producer.Producer", "producer", made="client.producer"),
            Part("producer.BoundTopic", "topic", shows=("send", "enqueue", "send_nowait", "send_many")),
            Part("transaction.Transaction", "transaction"),
            Part("changes.Changes", "transaction"),
            Part("producer.Ack"),
            Part("producer.Delivery", "delivery"),
            Part("sync.producer.Delivery", "delivery", title="Delivery of the synchronous client"),
            Part("producer.SendResult"),
            Part("schedules.Scheduled"),
        ),
    ),
    Page(
        "consumer",
        "Consuming",
        "More under [consuming](../../streams/consuming.md) and [tables](../../streams/tables.md).",
        (
            Part("consumer.Consumer", "consumer", made="client.consumer"),
            Part("group_consumer.GroupConsumer", "consumer", made="client.consumer", own=True),
            Part("_core.consumer.record_batch.RecordBatch", "batch"),
            Part("_core.consumer.arrow.ArrowRecords"),
            Part("wire.record.Record"),
            Part("wire.record.Headers", "headers", shows=("multi_items",)),
            Part("wire.record.TopicPartition"),
            Part("table.Table", "table", made="client.table"),
            Part("lazy_table.LazyTable", "table"),
            Part("_core.keys.entries.Entry"),
            Part("_core.keys.entries.Write"),
        ),
    ),
    Page(
        "worker",
        "Work queues",
        "More under [workers](../../streams/work-queues.md).",
        (
            Part("worker.Worker", "worker", made="client.worker"),
            Part(
                "_core.worker.messages.Message",
                "message",
                shows=(
                    *("id", "attempt", "error", "ack", "nack", "reject", "release", "outcome", "reason"),
                    *("defer", "is_redriven", "is_cancelled", "may_have_run", "take_slot", "take_token"),
                ),
            ),
            Part("runner.Runner", "runner", made="millpond.Runner"),
            Part("wire.durations.Backoff", made="millpond.Backoff"),
            Part("receipts.Receipts", "client.receipts"),
            Part("receipts.Received", "message", own=True),
            Part("receipts.Outcome"),
        ),
    ),
    Page(
        "tasks",
        "Tasks",
        "All of it is in `millpond.tasks`. More under [tasks](../../tasks/tasks.md).",
        (
            Part("tasks.app.App", "app", made="App"),
            Part("tasks.task.Bound", "task", title="Task"),
            Part("tasks.job.Job", "job"),
            Part("tasks.job.Batch", "batch"),
            Part("tasks._schedules.Schedules", "app.schedules"),
            Part("tasks._rules.schedules.ScheduleInfo"),
            Part("tasks.task.Prepared", "prepared", shows=("id", "from_bytes")),
            Part("tasks.context.Current", "current()"),
            Part("tasks.context.Fail"),
            Part("tasks.context.Snooze", made="Snooze"),
            Part("tasks._raised.SignalTimeout"),
            Part("tasks._warnings.TaskWarning"),
            Part("tasks._raised.InvalidMessage"),
            Part("tasks._raised.JobCancelled"),
            Part("tasks._raised.Suspended"),
            Part("tasks._failure.FailedAttempt"),
            Part("tasks.worker.Worker", "worker", title="Worker of an app"),
            Part("tasks.admin.TaskAdmin", "tasks", made="TaskAdmin"),
            Part("tasks._demand.AppDemand", "demand"),
            Part("tasks._queues.AppQueue", "queues"),
            Part("tasks.admin.list_apps", "millpond.tasks"),
            Part("tasks.backends.names.app_in", "millpond.tasks"),
            Part("tasks.backends.names.app_of_queue", "millpond.tasks"),
            Part("tasks.scans.ScannedJob"),
            Part("sqlalchemy.add_outbox", "millpond.sqlalchemy"),
            Part("tasks._output.JobOutput", "output"),
            Part("tasks._rules.output_reading.OutputItem"),
            Part("_jobs.status.JobInfo"),
            Part("_jobs.status.JobError"),
            Part("tasks._log_fields.log_fields", "millpond.tasks"),
            Part("tasks._log_fields.JobLogFilter", made="JobLogFilter"),
            Part("_jobs.status.JobEvent"),
            Part("_jobs.status.StepInfo"),
            Part("_jobs.status.ChildInfo"),
            Part("_jobs.status.StepTry"),
            Part("tasks._rules.filters.JobFilter"),
            Part("tasks._rules.filters.failure_kind", "millpond.tasks"),
            Part("_jobs.status.Progress"),
            Part("_jobs.call.TaskInfo"),
            Part(
                "testing.tasks.TasksInMemory",
                "millpond_tasks",
                title="The fixture millpond_tasks",
                shows=("now", "enqueued", "advance", "drain"),
            ),
            Part("testing.tasks.Drained"),
        ),
    ),
    Page(
        "admin",
        "Administration: topics and brokers",
        "All of it is on `client.admin`, and most of it on the [command line](../cli.md) as well.",
        (
            Part("admin.Admin", ADMIN, title="Topics, brokers and offsets", own=True),
            Part("admin.rebalance.RebalanceAdmin", ADMIN, title="Moving replicas"),
            Part("admin.transactions.TransactionAdmin", ADMIN, title="Transactions"),
            Part("admin.activity.ActivityAdmin", ADMIN, title="Overviews", own=True),
            Part("admin.events.EventAdmin", ADMIN, title="Cluster events", own=True),
            Part("admin.load.LoadAdmin", ADMIN, title="Broker load", own=True),
            Part("admin.demand.DemandAdmin", ADMIN, title="Autoscaling", own=True),
        ),
        (
            "admin",
            "admin.activity",
            "admin.demand",
            "admin.events",
            "admin.load",
            "admin.rebalance",
            "admin.transactions",
        ),
    ),
    Page(
        "admin-queues",
        "Administration: groups, queues and messages",
        "All of it is on `client.admin`. More under [queues](../../streams/work-queues.md)"
        " and [tracing](../../streams/tracing.md).",
        (
            Part("admin.groups.GroupAdmin", ADMIN, title="Consumer groups"),
            Part("admin.queues.QueueAdmin", ADMIN, title="Work queues"),
            Part("admin.queue_contents.QueueContents", ADMIN, title="Messages of work queues", own=True),
            Part("admin._reruns.QueueReruns", ADMIN, title="Retry and replay", own=True),
            Part("admin.scans.ScanAdmin", ADMIN, title="Scans in steps", own=True),
            Part("_core.scans.Scan"),
            Part("schedules.ScheduleAdmin", ADMIN, title="Scheduled messages"),
            Part("admin.trace.MessageTraces", ADMIN, title="Where a message is", own=True),
            Part("admin.traces.TraceSearch", ADMIN, title="Recorded traces"),
        ),
        (
            "admin.groups",
            "admin.queues",
            "_core.queue_settings",
            "admin.queue_contents",
            "_core.queue_messages",
            "schedules",
            "admin.trace",
            "admin.traces",
        ),
    ),
    Page(
        "admin-rights",
        "Administration: permissions and schemas",
        "All of it is on `client.admin`. More under [rights](../../operate/rights.md)"
        " and [schemas](../../streams/schemas.md).",
        (
            Part("admin.access.AccessAdmin", ADMIN, title="Tokens and users"),
            Part("admin.issuers.IssuerAdmin", ADMIN, title="Identity providers"),
            Part("admin.rights.RightsAdmin", ADMIN, title="Rules, tenants and quotas"),
            Part("admin.schemas.SchemaAdmin", ADMIN, title="Schemas"),
        ),
        ("admin.access", "admin.issuers", "admin.rights", "admin.schemas"),
    ),
    Page(
        "serde",
        "Serializers with schemas",
        "More under [schemas](../../streams/schemas.md).",
        (
            Part("serde.JsonSchema", "serde", made="millpond.serde.JsonSchema", shows=("prepare",)),
            Part("serde.Avro", "serde", made="millpond.serde.Avro", shows=("prepare",)),
            Part("serde.Protobuf", "serde", made="millpond.serde.Protobuf", shows=("prepare",)),
            Part("converter.JsonConverter", "converter", made="millpond.converter.JsonConverter"),
            Part("_core.typed_json.Json", "converter"),
            Part("_core.type_serdes.JsonUnion", "converter"),
            Part("_core.key_forms.Plain", "converter"),
            Part("_core.serde_warnings.SerializationWarning"),
            Part("_core.serdes.Serde", "serde"),
            Part("_core.serdes.SerdeContext"),
        ),
    ),
    Page(
        "tracing",
        "Tracing",
        "More under [tracing](../../streams/tracing.md).",
        (
            Part("tracing.Tracing", made="millpond.tracing.Tracing", shows=("sample",)),
            Part("tracing.continuing", "millpond.tracing"),
        ),
    ),
    Page(
        "backup",
        "Backup and restore",
        "The command line has them as `millpond backup` and `millpond restore`: see"
        " [the manual](../../operate/backup.md).",
        (
            Part("backup.store.opened", "millpond.backup"),
            Part("backup.writing.back_up", "millpond.backup"),
            Part("backup.restoring.restore", "millpond.backup"),
            Part("backup.restoring.restore_rights", "millpond.backup"),
            Part("backup.writing.list_snapshots", "millpond.backup"),
        ),
        ("backup.writing", "backup._scope", "backup.restoring"),
    ),
    Page(
        "mirror",
        "A standby cluster",
        "The command line has them as `millpond mirror`: see [the manual](../../operate/standby.md).",
        (
            Part("mirror._running.run", "millpond.mirror"),
            Part("mirror._status.status", "millpond.mirror"),
            Part("mirror._promoting.promote", "millpond.mirror"),
            Part("mirror._roles.retire", "millpond.mirror"),
            Part("mirror._roles.reset", "millpond.mirror"),
            Part("mirror._roles.reopen", "millpond.mirror"),
        ),
        ("mirror._status", "mirror._promoting", "mirror._draining"),
    ),
    Page(
        "embedded",
        "The embedded queue",
        "More under [embedded queue](../../streams/embedded.md).",
        (
            Part("embedded.opening.open", "embedded"),
            Part("embedded.queue.Queue", "queue"),
            Part("embedded._consumer.Consumer", "consumer"),
            Part("embedded.producing.producer", "embedded"),
            Part("embedded.producing.Producer", "producer"),
            Part("embedded.worker.Worker", "worker", shows=("run", "poll", "finished", "close")),
            Part("embedded.single_messages.WorkCounts"),
            Part("embedded.table.Table", "table"),
        ),
        ("embedded.stats",),
    ),
    Page(
        "testing",
        "Test clusters",
        "More under [testing](../../streams/testing.md).",
        (
            Part("testing.cluster.LocalCluster", "cluster", made="millpond.testing.LocalCluster"),
            Part("testing.messages.message", "millpond.testing"),
        ),
    ),
)

HEAD: Final = "Written by `make docs` from the docstrings; change it there.\n"
HIDDEN: Final = frozenset({"as_dict", "connection"})
"""`as_dict` returns what the command line prints, for each data class. `connection` is for the package."""
ARGUMENT: Final = re.compile(r"([a-z_]+(?:, [a-z_]+)*): (.+)")
"""How docstrings begin what they say of an argument."""
NAMED: Final = re.compile(r"(?<!\[)`(?:millpond\.)?([A-Z]\w+(?:\.\w+)?)`")
SECTION: Final = re.compile(r"^(Args|Returns|Raises):\n((?:    .*\n?)+)", re.MULTILINE)
"""A section of a Google-style docstring."""


def section_as_markdown(section: re.Match[str]) -> str:
    """Return a section as a list, or as a sentence if it describes the result."""
    title, body = section[1], textwrap.dedent(section[2])
    if title == "Returns":
        return f"Returns: {body}"
    entries = re.sub(r"^([\w.*, ]+): ", r"- `\1`: ", body.replace("\n    ", " "), flags=re.MULTILINE)
    return f"{title}:\n\n{entries}"


def prose(text: str) -> Iterator[str]:
    """Yield the lines of a docstring as Markdown: arguments as a list, and examples as code."""
    is_code = is_list = False
    is_first = True
    for line in [*SECTION.sub(section_as_markdown, text).split("\n"), ""]:
        argument = ARGUMENT.fullmatch(line) if is_first or is_list else None
        is_first = not line
        if is_code and line and not line.startswith("    "):
            yield "```\n"
            is_code = False
        if not line:
            is_list = False
        elif line.startswith("    ") and not is_list:
            if not is_code:
                yield "```python"
            is_code = True
        elif argument is not None:
            is_list = True
            names = argument[1].replace(", ", "`, `")
            line = f"- `{names}`: {argument[2]}"  # noqa: PLW2901 - the same line, in Markdown
        elif is_list and not line.startswith("    "):
            raise ValueError(f"a docstring's list of arguments has a line that is not indented: {line}")
        yield line[4:] if is_code and line else line[2:] if is_list and line.startswith("    ") else line
    if is_code:
        yield "```"


class Reference:
    """The pages, made from the sources without importing them."""

    def __init__(self) -> None:
        self._package = griffe.load("millpond", search_paths=[SOURCES], resolve_aliases=True)
        self._places: dict[str, dict[str, str]] = {}
        """By page: the anchor of each name."""
        self._anchors: dict[str, str] = {}
        """Those of the current page."""
        self._headings: Counter[str] = Counter()
        self._types: dict[str, griffe.Attribute] = {}
        """Those that signatures of the current page name."""

    def pages(self) -> dict[Path, str]:
        """Return what each file has to contain."""
        texts = {page.name: self._page(page) for page in PAGES}
        rows = [f"| [{page.title}]({page.name}.md) | {', '.join(self._topics(page))} |" for page in PAGES]
        overview = f"# API reference\n\n{HEAD}\n{INTRO}\n| page | has |\n| --- | --- |\n" + "\n".join(rows)
        linked = {DIRECTORY / f"{name}.md": self._linked(text, name) for name, text in texts.items()}
        return {DIRECTORY / "README.md": overview + "\n", **linked}

    def _topics(self, page: Page) -> Iterator[str]:
        for part in page.parts:
            yield part.title.lower() or f"`{part.path.rpartition('.')[2]}`"

    def _page(self, page: Page) -> str:
        self._types, self._anchors, self._headings = {}, {}, Counter[str]()
        self._places[page.name] = self._anchors
        parts = [line for part in page.parts for line in self._part(self._found(part.path), part)]
        known = {part.path for each in PAGES for part in each.parts}
        results = [
            line
            for module in page.results
            for name, member in self._found(module).members.items()
            if not member.is_alias and is_data(member) and f"{module}.{name}" not in known
            if not name.startswith("_")
            for line in self._data(member)
        ]
        types = [line for name in sorted(self._types) for line in alias(name, self._types[name])]
        text = "\n".join(
            (
                *(f"# {page.title}\n", HEAD, page.intro, *parts, *results),
                *(("\n## Types in these signatures\n", *types) if types else ()),
            )
        )
        return re.sub(r"\n{3,}", "\n\n", text).rstrip() + "\n"

    def _found(self, path: str) -> Found:
        found = self._package[path]
        return found.final_target if found.is_alias else found

    def _heading(self, level: str, text: str, name: str) -> str:
        """A heading, to which `name` is linked from now on. Code hosts number anchors that are the same."""
        anchor = re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-")
        before = self._headings[anchor]
        self._headings[anchor] += 1
        self._anchors.setdefault(name, f"#{anchor}-{before}" if before else f"#{anchor}")
        return f"\n{level} {text}\n"

    def _linked(self, text: str, page: str) -> str:
        """Link names in the text to where they are described."""
        elsewhere = {
            name: f"{other}.md{anchor}"
            for other in reversed(self._places)
            for name, anchor in self._places[other].items()
        }
        places = elsewhere | self._places[page]

        def link(found: re.Match[str]) -> str:
            place = places.get(found[1])
            return found[0] if place is None else f"[{found[0]}]({place})"

        blocks = re.split(r"(^```.*?^```$)", text, flags=re.MULTILINE | re.DOTALL)
        return "".join(block if block.startswith("```") else NAMED.sub(link, block) for block in blocks)

    # --- one name ---------------------------------------------------------------------------------------

    def _part(self, found: Found, part: Part) -> Iterator[str]:
        if found.is_function:
            yield self._heading("##", found.name, found.name)
            yield from self._function(found, f"{part.name}.{found.name}")
            return
        if is_data(found) and not part.name and not part.made:
            yield from self._data(found)
            return
        yield self._heading("##", part.title or found.name, found.name)
        if part.made:
            makes = found.all_members.get("__new__") or found.all_members["__init__"]
            yield code(self._signature(makes, part.made))
        yield from documented(found)
        for name, member in (found.members if part.own else found.all_members).items():
            is_shown = name in part.shows if part.shows else not name.startswith("_") and name not in HIDDEN
            if is_shown and member.docstring is not None:
                yield self._heading("###", f"{part.name}.{name}", f"{found.name}.{name}")
                yield from self._member(member, f"{part.name}.{name}")

    def _member(self, member: Found, call: str) -> Iterator[str]:
        if member.is_function:
            yield from self._function(member, call)
            return
        if member.annotation is not None:
            yield code(f"{call}: {self._type(member.annotation)}")
        yield from documented(member)

    def _function(self, found: Found, call: str) -> Iterator[str]:
        prefix = "await " if "async" in found.labels else ""
        returned = "" if str(found.returns) in ("None", "Self") else f" -> {self._type(found.returns)}"
        if manager := [each for each in found.decorators if str(each.value).endswith("contextmanager")]:
            prefix = "async with " if str(manager[0].value).startswith("async") else "with "
            yielded = re.fullmatch(r"\w+\[(\w+)\]", str(found.returns))
            returned = "" if yielded is None or yielded[1] == "None" else f" as {yielded[1].lower()}"
        yield code(prefix + self._signature(found, call) + returned)
        yield from documented(found)

    def _data(self, found: Found) -> Iterator[str]:
        """A class whose fields are what matters."""
        yield self._heading("##", found.name, found.name)
        yield from documented(found)
        methods = []
        for name, member in found.members.items():
            if name.startswith("_") or name in HIDDEN or member.is_class:
                continue
            if member.is_function:
                methods.append((name, member))
            elif member.annotation is not None:
                told = "" if member.docstring is None else f": {' '.join(member.docstring.value.split())}"
                yield f"- `{name}: {self._type(member.annotation)}`{told}"
        for name, member in methods:
            yield self._heading("###", f"{found.name}.{name}", f"{found.name}.{name}")
            yield from self._function(member, name)

    # --- signatures -------------------------------------------------------------------------------------

    def _signature(self, found: Found, call: str) -> str:
        arguments = [*self._arguments(found.parameters)]
        line = f"{call}({', '.join(arguments)})"
        if len(line) <= WIDTH:
            return line
        return "\n".join((f"{call}(", *(f"    {argument}," for argument in arguments), ")"))

    def _arguments(self, parameters: Iterable[griffe.Parameter]) -> Iterator[str]:
        is_starred = False
        for parameter in parameters:
            if parameter.name in NOT_GIVEN:
                continue
            kind = parameter.kind
            if kind is griffe.ParameterKind.keyword_only and not is_starred:
                yield "*"
            is_starred |= kind in (griffe.ParameterKind.keyword_only, griffe.ParameterKind.var_positional)
            stars = STARS.get(str(kind), "")
            default = "" if stars or parameter.default is None else f" = {self._default(parameter.default)}"
            yield f"{stars}{parameter.name}: {self._type(parameter.annotation)}{default}"

    def _default(self, value: Any) -> str:
        """A constant by its value."""
        if isinstance(value, griffe.ExprName) and value.name.isupper():
            constant = self._resolved(value)
            if isinstance(constant, griffe.Attribute):
                return str(constant.value)
        return quoted(value)

    def _type(self, annotation: str | griffe.Expr | None) -> str:
        if isinstance(annotation, griffe.Expr):
            for name in (each for each in annotation.iterate(flat=True) if isinstance(each, griffe.ExprName)):
                found = self._resolved(name)
                if isinstance(found, griffe.Attribute) and "TypeVar" not in str(found.value or "TypeVar"):
                    self._types[name.name] = found
        return quoted(annotation)

    def _resolved(self, name: griffe.ExprName) -> Found | None:
        path = name.canonical_path
        if not path.startswith("millpond."):
            return None
        try:
            return self._found(path.removeprefix("millpond."))
        except (KeyError, griffe.GriffeError):
            return None


STARS: Final = {str(griffe.ParameterKind.var_positional): "*", str(griffe.ParameterKind.var_keyword): "**"}
INTRO: Final = """What programs may use, with its arguments and errors.

- `millpond.sync.connect()` has the same methods without `await`.
- A `Duration` is a number of seconds or a `timedelta`, wherever the text speaks of seconds.
- [Public modules](../modules.md) says what to import from where.
- Errors are in `millpond.errors`: see [errors](../errors.md).
- Data classes have `as_dict()`, which returns what the command line prints with `-o json`.
"""


def is_data(found: Found) -> bool:
    """Whether it is a dataclass or a named tuple."""
    return found.is_class and (
        "dataclass" in found.labels or any(str(base) == "NamedTuple" for base in found.bases)
    )


def documented(found: Found) -> Iterator[str]:
    """Yield the docstring."""
    yield ""
    if found.docstring is not None:
        yield from prose(found.docstring.value)
    yield ""


def alias(name: str, found: griffe.Attribute) -> Iterator[str]:
    """Yield what a type stands for."""
    told = "" if found.docstring is None else f": {' '.join(found.docstring.value.split())}"
    yield f"- `{name}` is `{quoted(found.value)}`{told}"


def quoted(value: object) -> str:
    """Return an expression with the quotes that the sources have."""
    return str(value).replace("'", '"')


def code(text: str) -> str:
    """Return it as a block."""
    return f"```python\n{text}\n```"


def main() -> None:
    """Write the pages, and remove those that are no more."""
    pages = Reference().pages()
    DIRECTORY.mkdir(exist_ok=True)
    for path in {*DIRECTORY.iterdir()} - pages.keys():
        path.unlink()
    for path, text in pages.items():
        path.write_text(text)


if __name__ == "__main__":
    main()

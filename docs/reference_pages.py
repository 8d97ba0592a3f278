"""What each page of the API reference shows. `reference.py` generates the pages."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True)
class Part:
    """A class or function on a page.

    Attributes:
        path: Where it is defined, below `millpond`.
        name: What programs call an object of the class, or the module of a function.
        made: The call that creates an object of the class. It gets the constructor's arguments.
        title: The heading, if it is not the name of the class.
        shows: The methods to show. By default, all public ones.
        own: Whether to leave out inherited methods.
        options: For a method with `**options`, the classes whose constructors define them.
    """

    path: str
    name: str = ""
    made: str = ""
    title: str = ""
    shows: tuple[str, ...] = ()
    own: bool = False
    options: tuple[str, ...] = ()


@dataclass(frozen=True)
class Page:
    """A page. It ends with the public data classes of the modules in `results`."""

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
        "A client creates [producers](producer.md), [consumers](consumer.md), [workers](worker.md) and"
        " [tables](consumer.md#clienttable). See also the [quickstart](../../start/quickstart.md) and"
        " [security](../../operate/security.md).",
        (
            Part("client.connect", "millpond"),
            Part("client.Client", "client", shows=("admin", "receipts", "stats", "close")),
            Part("stats.ClientStats"),
        ),
    ),
    Page(
        "producer",
        "Producing",
        "See also [producing](../../streams/producing.md) and [transactions](../../streams/transactions.md).",
        (
            Part("client.Client.producer", "client", options=("producer.Producer",)),
            Part("producer.Producer", "producer"),
            Part("producer.BoundTopic", "topic", shows=("send", "enqueue", "send_nowait", "send_many")),
            Part("transaction.Transaction", "transaction", own=True),
            Part("changes.Changes", "transaction"),
            Part("producer.Ack"),
            Part("producer.Delivery", "delivery"),
            Part("sync.producer.Delivery", "delivery", title="Delivery (synchronous)"),
            Part("producer.SendResult"),
            Part("schedules.Scheduled"),
        ),
    ),
    Page(
        "consumer",
        "Consuming",
        "See also [consuming](../../streams/consuming.md) and [tables](../../streams/tables.md).",
        (
            Part(
                "client.Client.consumer",
                "client",
                options=("consumer.Consumer", "group_consumer.GroupConsumer"),
            ),
            Part("consumer.Consumer", "consumer"),
            Part("group_consumer.GroupConsumer", "consumer", own=True),
            Part("_core.consumer.record_batch.RecordBatch", "batch"),
            Part("_core.consumer.arrow.ArrowRecords"),
            Part("wire.records.record.Record"),
            Part("wire.records.record.Headers", "headers", shows=("multi_items",)),
            Part("wire.records.record.TopicPartition"),
            Part("client.Client.table", "client"),
            Part("table.Table", "table"),
            Part("lazy_table.LazyTable", "table"),
            Part("_core.tables.keys.entries.Entry"),
            Part("_core.tables.keys.entries.Write"),
        ),
    ),
    Page(
        "worker",
        "Work queues",
        "See also [workers](../../streams/work-queues.md).",
        (
            Part("client.Client.worker", "client", options=("worker.Worker",)),
            Part("worker.Worker", "worker"),
            Part(
                "_core.worker.messages.Message",
                "message",
                shows=(
                    *("id", "attempt", "error", "ack", "nack", "reject", "release", "outcome", "reason"),
                    *("defer", "is_redriven", "is_cancelled", "may_have_run", "take_slot", "take_token"),
                ),
            ),
            Part("runner.Runner", "runner", made="millpond.Runner"),
            Part("_core.worker.messages.RemoteFailure"),
            Part("wire.durations.Backoff", made="millpond.Backoff"),
            Part("receipts.Receipts", "client.receipts"),
            Part("receipts.Received", "message", own=True),
            Part("receipts.Outcome"),
        ),
    ),
    Page(
        "tasks",
        "Tasks",
        "Import these names from `millpond.tasks`. See also [tasks](../../tasks/tasks.md).",
        (
            Part("tasks.app.App", "app", made="App"),
            Part("tasks.task.Bound", "task", title="Task"),
            Part("tasks.job.Job", "job"),
            Part("tasks.job.Batch", "batch"),
            Part("tasks._schedules.Schedules", "app.schedules"),
            Part("tasks._rules.schedules.ScheduleInfo"),
            Part("tasks._rules.pauses.PausedOrder"),
            Part("tasks._rules.erasing.JobErasure"),
            Part("tasks.task.Prepared", "prepared", shows=("id", "from_bytes")),
            Part("tasks.context.Current", "current()"),
            Part("tasks.context.Fail"),
            Part("tasks.context.Snooze", made="Snooze"),
            Part("tasks._raised.SignalTimeout"),
            Part("tasks._raised.Deadlock"),
            Part("tasks._raised.InvalidMessage"),
            Part("tasks._raised.JobCancelled"),
            Part("tasks._raised.Suspended"),
            Part("tasks._failure.FailedAttempt"),
            Part("tasks.worker.Worker", "worker", title="Task worker"),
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
            Part("tasks._log_fields.JobLogFilter", "log_filter", made="JobLogFilter"),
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
                title="The millpond_tasks fixture",
                shows=("now", "enqueued", "advance", "drain"),
            ),
            Part("testing.tasks.Drained"),
        ),
    ),
    Page(
        "admin",
        "Administration: topics and brokers",
        "These are methods of `client.admin`. Most are also on the [command line](../cli.md).",
        (
            Part("admin.Admin", ADMIN, title="Topics, brokers and offsets", own=True),
            Part("admin._erasures.ErasureAdmin", ADMIN, title="Erasing keys", own=True),
            Part("admin.rebalance.RebalanceAdmin", ADMIN, title="Moving replicas"),
            Part("admin.transactions.TransactionAdmin", ADMIN, title="Transactions"),
            Part("admin.activity.ActivityAdmin", ADMIN, title="Overviews", own=True),
            Part("admin.events.EventAdmin", ADMIN, title="Cluster events", own=True),
            Part("admin.load.LoadAdmin", ADMIN, title="Broker load", own=True),
            Part("admin.demand.DemandAdmin", ADMIN, title="Autoscaling", own=True),
            Part("admin._erasures.Erasure"),
            Part("wire.cluster_events.ClusterEvent"),
            Part("wire.cluster_events.PartitionChange"),
            Part("_core.admin.rebalance.Move"),
            Part("_core.admin.tolerance.FaultTolerance"),
            Part("_transport.admin.status.Trouble"),
            Part("_transport.admin.topics.CompactedPartition"),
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
        "These are methods of `client.admin`. See also [queues](../../streams/work-queues.md)"
        " and [tracing](../../streams/tracing.md).",
        (
            Part("admin.groups.GroupAdmin", ADMIN, title="Consumer groups"),
            Part("admin._group_repairs.GroupRepairs", ADMIN, title="Pausing a group, and skipping records"),
            Part("admin.queues.QueueAdmin", ADMIN, title="Work queues"),
            Part(
                "admin.queue_contents.QueueContents",
                ADMIN,
                title="Work queue messages",
                shows=(
                    "describe_queue",
                    "delete_queue",
                    "peek",
                    "find_message",
                    "cancel_message",
                    "skip_message",
                    "redrive",
                    "purge",
                ),
            ),
            Part("admin._reruns.QueueReruns", ADMIN, title="Retry and replay", own=True),
            Part("admin.scans.ScanAdmin", ADMIN, title="Paginated scans", own=True),
            Part("_core.admin.scans.Scan"),
            Part("admin.queues.new_webhook_secret", "millpond.admin.queues"),
            Part("schedules.ScheduleAdmin", ADMIN, title="Scheduled messages"),
            Part("admin.trace.MessageTraces", ADMIN, title="Locating a message", own=True),
            Part("admin.traces.TraceSearch", ADMIN, title="Recorded traces"),
        ),
        (
            "admin.groups",
            "admin.queues",
            "_core.admin.queue_settings",
            "admin.queue_contents._description",
            "admin.queue_contents._search",
            "_core.queue_messages",
            "schedules",
            "admin.trace",
            "admin.traces",
        ),
    ),
    Page(
        "admin-rights",
        "Administration: permissions and schemas",
        "These are methods of `client.admin`. See also [permissions](../../operate/rights.md)"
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
        "See also [schemas](../../streams/schemas.md).",
        (
            Part("serde.JsonSchema", "serde", made="millpond.serde.JsonSchema", shows=("prepare",)),
            Part("serde.Avro", "serde", made="millpond.serde.Avro", shows=("prepare",)),
            Part("serde.Protobuf", "serde", made="millpond.serde.Protobuf", shows=("prepare",)),
            Part("converter.JsonConverter", "converter", made="millpond.converter.JsonConverter"),
            Part("_serde.typed_json.Json", "converter"),
            Part("_serde.type_serdes.JsonUnion", "converter"),
            Part("_serde.key_forms.Plain", "converter"),
            Part("_serde.serdes.Serde", "serde"),
            Part("_serde.serdes.SerdeContext"),
        ),
    ),
    Page(
        "tracing",
        "Tracing",
        "See also [tracing](../../streams/tracing.md).",
        (
            Part("tracing.Tracing", made="millpond.tracing.Tracing", shows=("sample",)),
            Part("tracing.continuing", "millpond.tracing"),
            Part("_core.tracing.Span"),
        ),
    ),
    Page(
        "backup",
        "Backup and restore",
        "The corresponding commands are `millpond backup` and `millpond restore`: see"
        " [backups](../../operate/backup.md).",
        (
            Part("backup.store.opened", "millpond.backup"),
            Part("backup.writing.back_up", "millpond.backup"),
            Part("backup.restoring.restore", "millpond.backup"),
            Part("backup.restoring.restore_rights", "millpond.backup"),
            Part("backup.writing.list_snapshots", "millpond.backup"),
            Part("backup.writing.Listed", "listed"),
        ),
        ("backup.writing", "backup._scope", "backup.restoring"),
    ),
    Page(
        "mirror",
        "A standby cluster",
        "The corresponding commands are `millpond mirror`: see [standby clusters](../../operate/standby.md).",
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
        "See also [embedded queue](../../streams/embedded.md).",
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
        "See also [testing](../../streams/testing.md).",
        (
            Part("testing.cluster.LocalCluster", "cluster", made="millpond.testing.LocalCluster"),
            Part("testing.messages.message", "millpond.testing"),
        ),
    ),
)

"""Finds the problems of a cluster from its status, and says what to do about them.

These functions have no side effects. `millpond cluster status` prints the problems, and `hints` replaces
`{b}` in their texts. Internal topics are checked too. A broker that does not answer or is not ready does not
count as a leader, and in an old status not as in sync either.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from millpond._core.cluster_view import TimedOut
from millpond._core.refusals import explain_refusal
from millpond._core.wording import duration
from millpond.cli.output import counted

if TYPE_CHECKING:
    from millpond.admin import BrokerDescription, ClusterStatus, PartitionDescription, TopicDescription
    from millpond.admin.activity import FailingTask, Figures

NAMED_MAX: Final = 5
"""How many partitions or brokers of a problem are named."""


@dataclass(frozen=True, kw_only=True)
class Problem:
    """One kind of problem in a cluster: `says` describes it, `do` gives advice, and `first` names the first
    affected items. If it is `harmful`, the cluster is not healthy.
    """

    name: str
    count: int
    says: str
    do: str
    first: tuple[str, ...]
    harmful: bool = True

    def as_dict(self) -> dict[str, Any]:
        """Return the problem as a JSON object."""
        return {"problem": self.name, "count": self.count, "first": list(self.first), "do": self.do}

    @property
    def line(self) -> str:
        """The description of the problem, followed by the first affected items."""
        more = f", and {self.count - len(self.first):,} more" if self.count > len(self.first) else ""
        return f"{self.says}: {', '.join(self.first)}{more}" if self.first else self.says


def refusals_of(figures: Figures) -> list[Problem]:
    """Return a problem for each cause for which topics refuse writes."""
    topics: dict[str, set[str]] = {}
    for topic in figures.topics:
        for code in topic.refused:
            topics.setdefault(code, set()).add(topic.owner)
    for queue in figures.queues:
        if queue.is_at_depth:
            topics.setdefault("QUEUE_FULL", set()).add(queue.topic)
    return [
        Problem(
            name=code.lower(),
            count=len(names),
            says=f"writes to {counted(len(names), 'topic')} are refused with {code}",
            do=explain_refusal(code),
            first=tuple(sorted(names)[:NAMED_MAX]),
            harmful=False,
        )
        for code, names in sorted(topics.items())
    ]


def failing_as_dict(failing: FailingTask) -> dict[str, Any]:
    """Return a task that keeps failing as a JSON object."""
    return {"app": _app_of(failing), **asdict(failing)}


def failing_in_words(failing: FailingTask) -> tuple[str, str]:
    """Return the description of a task that keeps failing, and the advice.

    It is no `Problem` of the cluster: scripts wait for a healthy cluster before they restart a broker, and a
    bug in a task must not hold them up.
    """
    app = _app_of(failing)
    attempts = f"{counted(failing.failed, 'attempt')} in {duration(failing.seconds)}"
    says = f"task {failing.task} of app {app} keeps failing, {attempts}"
    if failing.error:
        says += f": {failing.error}"
    printable = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in says)
    return (
        printable,
        f"fix the cause before the retries run out: millpond tasks list {app} --state retrying{{b}}",
    )


def _app_of(failing: FailingTask) -> str:
    """Return the name of a task's app. A tenant's prefix stays in it."""
    return failing.topic.removesuffix(".state").replace("tasks.", "", 1)


def min_insync_of(topic: TopicDescription, partition: PartitionDescription) -> int:
    """Return how many in-sync replicas a partition needs: the topic's `min_insync`, but no more than the
    partition has replicas. It can have fewer after a move to fewer brokers.
    """
    return min(topic.min_insync, len(partition.replicas))


@dataclass(frozen=True)
class _PartitionHealth:
    """A partition, and the facts by which its health is judged."""

    topic: TopicDescription
    partition: PartitionDescription
    """The partition as this client sees it: see `seen_of`."""
    told_leader: int | None
    """The leader according to the status, even if that broker does not answer."""
    running: frozenset[int]

    @property
    def name(self) -> str:
        return f"{self.topic.name}/{self.partition.partition}"

    @property
    def not_in_sync(self) -> set[int]:
        return set(self.partition.replicas) - set(self.partition.isr)

    @property
    def is_led(self) -> bool:
        return self.partition.leader is not None

    @property
    def is_offline(self) -> bool:
        return not self.is_led and not self.running.intersection(self.partition.replicas)

    @property
    def leader_is_silent(self) -> bool:
        return not self.is_led and self.told_leader is not None and not self.is_offline

    @property
    def is_under_min_insync(self) -> bool:
        return self.is_led and len(self.partition.isr) < min_insync_of(self.topic, self.partition)

    @property
    def is_under_replicated(self) -> bool:
        return self.is_led and len(self.partition.isr) < len(self.partition.replicas)

    @property
    def is_led_by_another(self) -> bool:
        preferred = self.partition.replicas[0]
        return self.is_led and self.partition.leader != preferred and preferred in self.partition.isr


@dataclass(frozen=True)
class _PartitionProblemKind:
    """A kind of partition problem: the test for it (`is_so`), its description (`says`) and advice (`do`)."""

    name: str
    is_so: Callable[[_PartitionHealth], bool]
    says: str
    do: str
    harmful: bool = True
    lacks_replicas: bool = False
    """Whether `do` asks to start brokers. If they are running, `_advice_to_see_logs` replaces it."""
    lacks_leader: bool = False
    """Whether `do` asks to start brokers that could lead."""


_OF_PARTITIONS: Final = (
    _PartitionProblemKind(
        "offline",
        lambda placed: placed.is_offline,
        "without a leader, whose brokers are all unavailable",
        "start these brokers; only they have the records. To see which: millpond topic describe TOPIC{b}",
        lacks_leader=True,
    ),
    _PartitionProblemKind(
        "without_leader",
        lambda placed: not placed.is_led and not placed.is_offline and not placed.leader_is_silent,
        "without a leader",
        "start the brokers that were in sync last (ELR in: millpond topic describe TOPIC{b}). If their disks"
        " are lost: millpond cluster elect-leaders --topic TOPIC --partition P --unclean{b}; this loses"
        " records. If they run and report a damaged log, follow that advice instead",
        lacks_leader=True,
    ),
    _PartitionProblemKind(
        "leader_silent",
        lambda placed: placed.leader_is_silent,
        "whose leader does not answer or is not ready",
        "wait some seconds; if the leader is down, another replica in sync takes over",
    ),
    _PartitionProblemKind(
        "under_min_insync",
        lambda placed: placed.is_under_min_insync,
        "below min-insync, refusing records with acks=all",
        "start the brokers of the missing replicas; producers continue once these have caught up",
        lacks_replicas=True,
    ),
    _PartitionProblemKind(
        "under_replicated",
        lambda placed: placed.is_under_replicated and not placed.is_under_min_insync,
        "under-replicated",
        "start the brokers that are down; their replicas then catch up",
        lacks_replicas=True,
    ),
    _PartitionProblemKind(
        "not_preferred",
        lambda placed: placed.is_led_by_another,
        "not led by the preferred replica",
        "wait some seconds, or: millpond cluster elect-leaders{b}",
        harmful=False,
    ),
)
"""Ordered by urgency. A partition has at most one of the first five problems."""


LATER: Final = "no action needed: they recover once a majority of the voters can be reached"
"""What to do about partitions while the cluster cannot change."""


def seen_of(status: ClusterStatus) -> list[TopicDescription]:
    """Return the topics as this client sees them: a leader that does not answer or is not ready does not
    count as one. If the status is old, such a broker is not in sync either.
    """
    return [
        replace(
            topic, partitions=tuple(_as_seen_by_client(partition, status) for partition in topic.partitions)
        )
        for topic in status.topics
    ]


def _as_seen_by_client(partition: PartitionDescription, status: ClusterStatus) -> PartitionDescription:
    away = status.silent.keys() | status.not_ready.keys()
    leader = None if partition.leader in away else partition.leader
    if status.current:
        return replace(partition, leader=leader)
    isr = tuple(member for member in partition.isr if member not in away)
    return replace(partition, leader=leader, isr=isr)


def problems_of(status: ClusterStatus) -> list[Problem]:
    """Return the problems, the worst first. A healthy cluster has none."""
    running = frozenset(broker.id for broker in status.brokers if broker.state == "running")
    placed = [
        _PartitionHealth(seen, partition, told.leader, running)
        for topic, seen in zip(status.topics, seen_of(status), strict=True)
        for told, partition in zip(topic.partitions, seen.partitions, strict=True)
    ]
    found = (_partition_problem(kind, placed, status) for kind in _OF_PARTITIONS)
    of_partitions = [problem for problem in found if problem is not None]
    if not status.current or _count_voters(status).are_few:
        harmful = [problem for problem in of_partitions if problem.harmful]
        of_partitions = [replace(problem, do=LATER) for problem in harmful]
    return [
        *(_missing_controller_problems(status) if status.current else [_stale_status_problem(status)]),
        *_broker_problems(status),
        *_problems_reported_by_brokers(status),
        *of_partitions,
        *_retired_broker_problems(status),
    ]


def _retired_brokers(status: ClusterStatus) -> list[BrokerDescription]:
    """Return the brokers that seem stopped for good: they are down, do not vote and have no replicas."""
    if not status.current:
        return []
    holding = {
        member for topic in status.topics for partition in topic.partitions for member in partition.replicas
    }
    return [
        broker
        for broker in status.brokers
        if broker.id in status.silent
        and broker.state != "running"
        and not broker.voter
        and broker.id not in holding
    ]


def _retired_broker_problems(status: ClusterStatus) -> Iterable[Problem]:
    if left := _retired_brokers(status):
        yield Problem(
            name="left",
            count=len(left),
            says=f"{counted(len(left), 'broker')} not reached, without a vote or a replica",
            do=_unless_slow(
                "no action needed if it was removed on purpose; otherwise start it",
                (each.id for each in left),
                status,
            ),
            first=tuple(_describe_broker(each, None) for each in left[:NAMED_MAX]),
            harmful=False,
        )


class _VoterCounts(NamedTuple):
    """How many voters the cluster has, how many of them answer, and how many of those are not ready."""

    known: int
    here: int
    """Voters that answer this client, ready or not, and are therefore running."""
    not_ready: int

    @property
    def needed(self) -> int:
        return self.known // 2 + 1

    @property
    def are_few(self) -> bool:
        """Whether fewer than a majority of the voters answer."""
        return self.known > 0 and self.here < self.needed


def _count_voters(status: ClusterStatus) -> _VoterCounts:
    voters = [broker.id for broker in status.brokers if broker.voter]
    here = [voter for voter in voters if voter not in status.silent]
    return _VoterCounts(len(voters), len(here), sum(voter in status.not_ready for voter in here))


def age_of(status: ClusterStatus) -> str:
    """Describe the source and the age of a status that is not current."""
    less = "is behind what other brokers reported before"
    age = f"broker {status.told_by} has had no contact with a controller for {status.unheard_seconds:,.0f} s"
    return f"{age}, and {less}" if status.behind else age


def _stale_status_problem(status: ClusterStatus) -> Problem:
    voters = _count_voters(status)
    if voters.are_few:
        do = f"start brokers until {voters.needed} of the {voters.known} voters run; now {voters.here} can be"
        do += " reached. The cluster then recovers by itself, with everything that was acknowledged."
        do += ' If they cannot be recovered, see "Most brokers are permanently lost" in the manual'
        do = _unless_slow(do, (each.id for each in status.brokers if each.voter), status)
    else:
        do = f"{voters.here} of {voters.known} voters can be reached; check the network between them (their"
        do += " ports for other brokers) and their logs"
        if voters.not_ready:
            do = f"wait some seconds: {voters.not_ready} of them may be starting. If that does not help: {do}"
    says = (
        f"no controller: broker {status.told_by} has not heard from one for {status.unheard_seconds:,.0f} s."
    )
    says += " Leaders cannot change, and topics cannot be created"
    if status.behind:
        says = f"{age_of(status)}, so this may be out of date"
    return Problem(
        name="out_of_touch",
        count=1,
        says=says,
        do=do,
        first=(),
    )


def _missing_controller_problems(status: ClusterStatus) -> list[Problem]:
    if any(broker.controller for broker in status.brokers):
        return []
    says = "no broker is the controller. Leaders cannot change, and topics cannot be created"
    do = "check again in some seconds; if there is still none, start brokers until most of the voters run"
    do = _unless_slow(do, (each.id for each in status.brokers if each.voter), status)
    return [Problem(name="without_controller", count=1, says=says, do=do, first=())]


def _unless_slow(advice: str, brokers: Iterable[int], status: ClusterStatus) -> str:
    """Return advice about brokers that are down, corrected for those of `brokers` that only timed out."""
    silent = status.silent.keys() & set(brokers)
    slow = sorted(each for each in silent if isinstance(status.silent[each], TimedOut))
    if not slow:
        return advice
    named = f"broker{'s' if len(slow) > 1 else ''} {', '.join(map(str, slow))}"
    check = f"{named} timed out, and may be overloaded, paused or cut off. Check the process, its machine"
    check += " and the network: a paused broker logs nothing. For overload: millpond cluster clients{b}"
    return check if len(slow) == len(silent) else f"{check}. For the other brokers only: {advice}"


def _broker_problems(status: ClusterStatus) -> Iterable[Problem]:
    """Report each broker with a problem once."""
    silent = status.silent
    not_ready = status.not_ready
    left = {each.id for each in _retired_brokers(status)}
    ready = [each for each in status.brokers if each.id not in not_ready and each.id not in left]

    def those(*, runs: bool, is_heard: bool) -> list[BrokerDescription]:
        return [
            each for each in ready if (each.state == "running", each.id not in silent) == (runs, is_heard)
        ]

    def problem(name: str, found: list[BrokerDescription], says: str, do: str) -> Iterable[Problem]:
        if found:
            why = {**silent, **not_ready}
            first = tuple(_describe_broker(each, why.get(each.id)) for each in found[:NAMED_MAX])
            says = f"{counted(len(found), 'broker')} {says}"
            do = _unless_slow(do, (each.id for each in found), status)
            yield Problem(name=name, count=len(found), says=says, do=do, first=first)

    absent = those(runs=False, is_heard=False)
    may_run = not status.current or any(isinstance(silent[each.id], TimedOut) for each in absent)
    start = (
        "start them (docker compose start, or millpond broker --config FILE); their logs say why they stopped"
    )
    if any(each.address.startswith("unknown.invalid:") for each in absent):
        start = 'start them at new addresses, as in "Move the whole cluster" in the scaling guide'
    yield from problem(
        "not_running",
        absent,
        "not reached" if may_run else "not running",
        start,
    )
    wait = "check again in some seconds; brokers that are down are then shown as such"
    if (voters := _count_voters(status)).are_few:
        wait = f"start those that are down; with {voters.here} of {voters.known} voters, nothing can change"
    yield from problem(
        "silent",
        those(runs=True, is_heard=False),
        "that the cluster considers running, but that do not answer",
        f"{wait}. If they run, their advertised address cannot be reached from here",
    )
    yield from problem(
        "not_ready",
        [each for each in status.brokers if each.id in not_ready],
        "running but not ready",
        "wait some seconds: they are starting or stopping. If that does not end, check whether they and the"
        " other brokers can reach each other at their ports for brokers, and none runs a release that is too"
        " old; their logs say what they wait for",
    )
    yield from problem(
        "out_of_cluster",
        those(runs=False, is_heard=True),
        "running but not connected to the cluster",
        "wait some seconds. If that does not help, check whether they and the other brokers can reach each"
        " other at their ports for brokers; their logs say more",
    )


_HEALTH_PROBLEM_TEXTS: Final = {
    "disk_full": (
        "with a full disk",
        "free space, or let topics keep less (millpond topic alter TOPIC --config retention_ms=MS{b})",
    ),
    "disk_reserve": (
        "whose disk is too full for new work",
        "let workers finish their jobs, which frees space; or enlarge the disk, or let topics keep less",
    ),
    "overloaded": (
        "overloaded",
        (
            "compare the clients: millpond cluster clients{b}. If a broker leads most partitions, spread"
            " them: millpond cluster rebalance{b}. If its CPU use stays at one value below 100%, look for a"
            " CPU limit"
        ),
    ),
    "losing_ground": (
        "with a follower that is losing ground",
        (
            "raise or unset the topic's catch_up_rate, if it has one (millpond topic describe TOPIC{b})."
            " Otherwise check both brokers' disk, network and CPU, or slow the producers down"
        ),
    ),
    "disk_low": ("running out of disk space", "enlarge the disk, or let topics keep less"),
    "open_files": ("out of file descriptors", "raise the limit of open files (ulimit -n), and restart it"),
    "disk_slow": (
        "whose disk is far slower than the others",
        "check that volume, its limits and its other users; the broker returns when the disk is quick again",
    ),
    "disk_hangs": ("whose disk does not finish writing", "check the disk and the system log of that machine"),
    "log_failed": ("whose disk failed", 'see "When a disk fails" in the manual'),
    "log_damaged": (
        "with a damaged log",
        (
            "other replicas repair it. If none has the batch and the partition has stopped, give up only"
            " that: millpond topic give-up TOPIC --partition P{b}"
        ),
    ),
    "records_lost": (
        "that lost records",
        (
            "continue reading after the gap with --from OFFSET. To clear this, which also deletes the records"
            " before the gap: millpond topic trim TOPIC --partition N --before OFFSET{b}"
        ),
    ),
    "clock": (
        "whose clock is wrong, or has jumped",
        'set it right; see "Clocks" in the runbook',
    ),
    "queue_unattended": (
        "with a queue that has had no worker for weeks",
        "start a worker, or delete the queue: millpond queue delete TOPIC{b} (for an app: tasks delete APP)",
    ),
    "dead_letters_expire": (
        "with dead letters that retention is going to delete",
        "redrive or purge them: millpond queue redrive TOPIC{b}. Failed jobs of an app are retried instead",
    ),
    "group_unattended": (
        "with a group that is going to lose its offsets",
        "start a consumer, or delete the group: millpond group delete GROUP{b}",
    ),
    "split_keys": (
        "warning of topics in which a key may be in two partitions",
        "match the Kafka clients: millpond topic alter TOPIC --config key_hash=HASH{b}; see the runbook",
    ),
    "records_set_aside": (
        "that had records which the leader lacks",
        'see "Records were set aside" in the manual',
    ),
    "election_in_doubt": (
        "that saw a leader elected which may lack records",
        'see "An election was in doubt" in the manual',
    ),
    "peer_unreachable": (
        "that cannot connect to another broker",
        "check the network, the firewall, and the other broker's cluster.peer_advertise and peer_listen",
    ),
    "address_unreachable": (
        "that cannot be reached at the address that they advertise",
        "correct broker.advertise in their configuration: clients are sent there",
    ),
    "duplicate_broker": (
        "that found a duplicate broker",
        'stop the process that runs on the copy; see "Two processes claim one broker" in the runbook',
    ),
    "certificate": (
        "whose certificate has to be replaced",
        "renew it (millpond init --renew --install, or millpond cert); brokers notice that by themselves",
    ),
    "token_expires": (
        "warning of tokens that expire",
        "find them (millpond token list{b}), hand out new ones, and revoke the old ones",
    ),
    "issuer_unreachable": (
        "that cannot fetch the keys of an identity provider",
        "see why (millpond issuer list{b}); the keys that were fetched earlier stay in use",
    ),
    "client_certificate": (
        "warning of clients' certificates that expire",
        "find client_certificate_expires in their logs, and renew those (millpond cert --client NAME)",
    ),
    "limit_near": (
        "near a limit",
        'delete what is not used, or raise the limit; see "What runs out or expires" in the runbook',
    ),
}
"""For each kind of health problem that brokers report about themselves: its description, and the advice."""
_DUPLICATE_KIND: Final = "too_few_in_sync"
"""A kind of health problem that is not printed, because it is also reported as `under_min_insync`."""
_POSSIBLY_HARMLESS_KINDS: Final = (
    "address_unreachable",
    "election_in_doubt",
    "duplicate_broker",
    "overloaded",
    "losing_ground",
    "disk_low",
    "queue_unattended",
    "dead_letters_expire",
    "group_unattended",
    "split_keys",
    "token_expires",
    "issuer_unreachable",
    "client_certificate",
    "limit_near",
)
"""The kinds that do not make the cluster unhealthy. For `address_unreachable`, clients may use another route
than the broker itself does. For `election_in_doubt`, the leader may have all records. An `overloaded` broker
still serves, and a `duplicate_broker` is locked out. The others warn of something that has not happened yet.
"""
_KINDS_WITH_ADVICE: Final = ("overloaded", "limit_near")
"""The kinds whose texts may have advice after their first sentence. It is printed once for all brokers."""
_SAID_BY_THE_HEADING: Final = "the address given to clients does not lead to this broker: "
"""A prefix that is cut from a broker's text, since the problem's heading says the same. Behind mapped ports
every broker reports it, and only the rest of the text differs.
"""


def _problems_reported_by_brokers(status: ClusterStatus) -> Iterable[Problem]:
    """Report the health problems of the brokers by kind."""
    found: dict[str, list[str]] = {}
    advice: dict[str, list[str]] = {}
    for broker, health_problems in sorted(status.troubles.items()):
        for health_problem in health_problems:
            if health_problem.kind != _DUPLICATE_KIND:
                text = health_problem.text.removeprefix(_SAID_BY_THE_HEADING)
                if health_problem.kind in _KINDS_WITH_ADVICE and ". " in text:
                    text, rest = text.split(". ", 1)
                    advice.setdefault(health_problem.kind, []).append(rest)
                found.setdefault(health_problem.kind, []).append(f"broker {broker}: {text}")
    for kind, told in found.items():
        says, do = _HEALTH_PROBLEM_TEXTS.get(kind, ("with a problem", "see the log of that broker"))
        says = f"{counted(len(told), 'broker')} {says}"
        if kind in advice:
            do = ". ".join([*dict.fromkeys(advice[kind][:NAMED_MAX]), f"Otherwise, {do}"])
        named = tuple(told[:NAMED_MAX])
        harmful = kind not in _POSSIBLY_HARMLESS_KINDS
        yield Problem(name=kind, count=len(told), says=says, do=do, first=named, harmful=harmful)


def _describe_broker(broker: BrokerDescription, why: str | None) -> str:
    reason = "" if why is None else f": {why}"
    return f"broker {broker.id} ({broker.state}, {broker.address}{reason})"


def _advice_to_see_logs(brokers: set[int]) -> str:
    named = ", ".join(str(broker) for broker in sorted(brokers)[:NAMED_MAX])
    more = ", …" if len(brokers) > NAMED_MAX else ""
    where = "the log of broker" if len(brokers) == 1 else "the logs of brokers"
    return (
        "wait some seconds: replicas on running brokers catch up without help. If they do not, see"
        f" {where} {named}{more}"
    )


def _partition_problem(
    kind: _PartitionProblemKind, placed: Sequence[_PartitionHealth], status: ClusterStatus
) -> Problem | None:
    found = [each for each in placed if kind.is_so(each)]
    if not found:
        return None
    behind = set[int]().union(*(each.not_in_sync for each in found))
    answering = {broker.id for broker in status.brokers} - status.silent.keys()
    do = kind.do
    reported = {it.kind for each in status.troubles.values() for it in each}
    if kind.lacks_replicas and behind <= answering and "peer_unreachable" in reported:
        do = "restore the link between the brokers above; the replicas then catch up"
    elif kind.lacks_replicas and behind <= answering and "losing_ground" in reported:
        do = "follow the advice above for the follower that is losing ground"
    elif kind.lacks_replicas and behind <= answering:
        do = _advice_to_see_logs(behind)
    elif kind.lacks_replicas:
        do = _unless_slow(do, behind, status)
    elif kind.lacks_leader:
        do = _unless_slow(do, {replica for each in found for replica in each.partition.replicas}, status)
    return Problem(
        name=kind.name,
        count=len(found),
        says=f"{counted(len(found), 'partition')} {kind.says}",
        do=do,
        first=tuple(each.name for each in found[:NAMED_MAX]),
        harmful=kind.harmful,
    )

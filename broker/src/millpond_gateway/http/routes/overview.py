"""Routes about the cluster as a whole: what needs attention, the last hour, the brokers, and its role."""

from __future__ import annotations

from dataclasses import replace

import msgspec

from millpond import mirror
from millpond.admin.activity import History
from millpond_gateway.http.attention import (
    Finding,
    Rank,
    finding_of_refused,
    findings,
    findings_of_bound_queues,
    findings_of_devices,
    folded,
    rank_of,
)
from millpond_gateway.http.bound_queues import bound_queue_depths
from millpond_gateway.http.causes import add_causes
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation, TopicName
from millpond_gateway.http.pages import Listing, Next, Total, listing_of
from millpond_gateway.http.paused_orders import find_paused_orders
from millpond_gateway.http.refused_jobs import find_refused_jobs
from millpond_gateway.shared.rejections import recent_rejections


class Findings(msgspec.Struct, kw_only=True):
    """What needs attention, the worst first."""

    items: list[Finding]
    total: Total
    next: Next = None


class FindingListing(Listing, kw_only=True, forbid_unknown_fields=True):
    """Which findings. With `fold`, what follows from a broker that is down is among its `effects`, and many
    findings of one kind are the `effects` of one.
    """

    fold: bool = False


class HistoryOf(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A topic, a consumer group, or with both a queue. By default, all that the caller may see."""

    topic: TopicName | None = None
    group: str | None = None


class BrokerTrouble(msgspec.Struct, kw_only=True):
    """A problem that a broker reports. `partitions` is 0 if it concerns the whole broker."""

    kind: str
    text: str
    partitions: int


class BrokerSummary(msgspec.Struct, kw_only=True):
    """A broker, and how many partitions it leads and holds. `why` says why it does not answer or serve. The
    sizes are null without the right to read the cluster.
    """

    id: int
    address: str
    rack: str
    state: str
    controller: bool
    voter: bool
    leaving: bool
    version: str
    leaders: int
    replicas: int
    size_bytes: int | None
    disk_free_bytes: int | None
    why: str
    troubles: list[BrokerTrouble]


class BrokerSummaries(msgspec.Struct, kw_only=True):
    """Brokers by id. If they are not `current`, no controller answers."""

    brokers: list[BrokerSummary]
    current: bool
    total: Total
    next: Next = None


async def attention(gateway: Gateway, call: HttpCall) -> Findings:
    """List what needs attention, such as dead letters, queues without workers and unhealthy brokers.

    The worst comes first. With `fold=true`, what follows from a broker being down is in the `effects` of that
    broker's finding, and more than three findings of one kind are in those of a summary. If a broker's
    figures are missing, there is the finding `not_measured`.
    """
    admin = await gateway.admin()
    status = await admin.status(topics=False)
    figures = await admin.measure()
    client = await gateway.cluster.client()
    refused = await find_refused_jobs(client, figures)
    paused, is_complete = await find_paused_orders(client, figures)
    figures = replace(figures, complete=figures.complete and is_complete)
    found = [*findings(status, figures), *map(finding_of_refused, refused), *paused]
    found += findings_of_bound_queues(await bound_queue_depths(client, figures), figures)
    found += findings_of_devices(await recent_rejections(client))
    await add_causes(admin, found)
    if call.query.fold and not call.query.search:
        found = folded(found, figures)
    items, after, total = listing_of(found, call.query, rank_of, Rank)
    return Findings(items=items, total=total, next=after)


async def history(gateway: Gateway, call: HttpCall) -> History:
    """Return the rates, backlog and latencies of the last hour.

    A step is 15 seconds. A broker loses its figures when it restarts, and `partial` marks the steps that lack
    a broker's figures. A broker counts the traffic of up to 1,000 topics separately, and the traffic of
    further topics only in the total.
    """
    return await (await gateway.admin()).history(call.query.topic, call.query.group)


async def list_brokers(gateway: Gateway, call: HttpCall) -> BrokerSummaries:
    """List the brokers, with their partitions, disks and health problems."""
    admin = await gateway.admin()
    status = await admin.status(topics=False)
    figures = (await admin.measure(topics=False, queues=False, groups=False)).brokers
    page, after, total = listing_of(
        status.brokers,
        call.query,
        lambda it: (it.id, str(it.id), it.address, it.rack),
        tuple[int, str, str, str],
    )
    brokers = [
        BrokerSummary(
            id=each.id,
            address=each.address,
            rack=each.rack,
            state="unreachable" if each.id in status.silent and each.state == "running" else each.state,
            controller=each.controller,
            voter=each.voter,
            leaving=each.leaving,
            version=each.version,
            leaders=its.leaders,
            replicas=its.replicas,
            size_bytes=its.size_bytes,
            disk_free_bytes=its.disk_free_bytes,
            why=status.silent.get(each.id) or status.not_ready.get(each.id, ""),
            troubles=[BrokerTrouble(**problem._asdict()) for problem in status.troubles.get(each.id, ())],
        )
        for each in page
        if (its := figures.get(each.id)) is not None  # else the broker was removed between the two calls
    ]
    return BrokerSummaries(brokers=brokers, current=status.current, total=total, next=after)


async def describe_role(gateway: Gateway, _call: HttpCall) -> mirror.MirrorStatus:
    """Return the cluster's role, and for a standby the age of its last recovery point."""
    return await mirror.status(await gateway.cluster.client())


OPERATIONS = (
    Operation(method="GET", path="/v1/attention", run=attention, query=FindingListing, answer=Findings),
    Operation(method="GET", path="/v1/history", run=history, query=HistoryOf, answer=History),
    Operation(method="GET", path="/v1/brokers", run=list_brokers, query=Listing, answer=BrokerSummaries),
    Operation(method="GET", path="/v1/role", run=describe_role, answer=mirror.MirrorStatus),
)

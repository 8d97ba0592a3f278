"""Lets a broker whose disk was lost come back with an empty data directory, under its own id (rule 46).

The empty broker asks the voters whether there is a cluster, as every new one does (`bootstrap`). The broker
that answers finds the id bound to another directory, checks that the new broker runs at the lost broker's
address, and proposes to forget the old directory. The new broker then joins as a non-voter, and becomes a
voter again by two ordinary changes of voters (`Voters.regain`).

`cluster/peer_requests.py` is the caller, when it answers a bootstrap query.
"""

from __future__ import annotations

import logging
from typing import Final

from millpond.wire.errors import MillpondError
from millpond_broker.core.metadata.apply import MetadataImage
from millpond_broker.core.metadata.commands import ForgetBroker
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import BootstrapReply, Ping, Pong
from millpond_broker.peers.port import Peer, PeerStreams
from millpond_broker.peers.requests import Target, Unanswered, ask_once

_log: Final = logging.getLogger(__name__)

STEP_SECONDS_MAX: Final = 0.8
"""The time-out of the ping, and that of the proposal. Together they are shorter than the time for which the
new broker waits for its answer (`bootstrap.ANSWER_SECONDS_MAX`).
"""
_MAY_FOLLOW: Final = BootstrapReply(None, without_you=True)
"""Tells the new broker that a cluster exists, whose metadata it may follow without a vote."""


def has_new_disk(image: MetadataImage, peer: Peer) -> bool:
    """Whether a broker that has no metadata uses an id that the cluster knows with another directory, or has
    already replaced that directory and has yet to regain its vote.
    """
    broker = image.brokers.get(peer.broker_id)
    if broker is None:
        return False
    return broker.regains_vote or broker.directory_id != peer.directory_id


async def answer_new_disk(metadata: Metadata, streams: PeerStreams, peer: Peer) -> BootstrapReply | None:
    """Let the peer take the place of the lost directory, or say why it has to wait. None if the id belongs to
    a broker that is running, so that the peer has to be refused.
    """
    broker = metadata.image.brokers[peer.broker_id]
    if broker.directory_id == peer.directory_id:
        return _MAY_FOLLOW  # an earlier query has had the directory replaced
    # The peer must answer at the lost broker's address. But if an administrator has had the old directory
    # forgotten, its id is empty, and any address will do.
    if broker.directory_id:
        target = Target(broker.broker_id, broker.peer_address)
        try:
            reply = await ask_once(streams, target, Ping(), STEP_SECONDS_MAX)
        except Unanswered as error:
            reason = (
                f"broker {broker.broker_id} can come back with an empty directory only at its own address,"
                f" {broker.peer_address}: {error}"
            )
            return BootstrapReply(None, reason)
        if reply != Pong(peer.incarnation):
            return None
    try:
        command = ForgetBroker(broker.broker_id, broker.directory_id, peer.directory_id)
        await metadata.propose(command, STEP_SECONDS_MAX + streams.allowance(metadata.log.leader or 0))
    except MillpondError as error:
        return BootstrapReply(None, str(error))
    event(_log, logging.WARNING, "disk_replaced", broker=broker.broker_id, lost=broker.directory_id)
    return _MAY_FOLLOW

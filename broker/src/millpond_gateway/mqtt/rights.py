"""Decides what a login allows over MQTT. It does no I/O.

A login has rules for MQTT topics (`publishes`, `subscribes` and `views`), and rights for the cluster's topics
that hold MQTT's data (`allowed`). A *viewer* may only view: it sees messages, but takes nothing from other
clients.
"""

from __future__ import annotations

from typing import Final

from millpond.gateways import Login, covers, is_ordinary
from millpond_gateway.mqtt.routing.filters import SHARE
from millpond_gateway.mqtt.routing.log import MESSAGES

UNRESTRICTED: Final = Login(is_unrestricted=True)
"""Stands for a login that this gateway does not check: the cluster refuses what it does not allow."""
_SETTLING: Final = ("/$ack", "/$nack", "/$reject")


def may(login: Login, operation: str, topic: str) -> bool:
    """Whether a login allows an operation on one of the cluster's topics that hold MQTT's data."""
    # "read" includes "view".
    if operation == "view" and may(login, "read", topic):
        return True
    return login.is_unrestricted or f"{operation} {topic}" in login.allowed


def may_connect(login: Login) -> bool:
    """Whether a login allows anything."""
    has_rules = bool(login.publishes or login.subscribes or login.views)
    return has_rules or may(login, "view", MESSAGES) or may(login, "write", MESSAGES)


def session_name(login: Login, client_id: str) -> str:
    """Return the name under which a client's session is stored. That is its client id, except for a viewer.

    A viewer's sessions have names of their own. Otherwise a viewer could take over another client's session,
    or block that client by using its id first. The names cannot collide, because no client id has U+0000
    [MQTT-1.5.4-2].
    """
    acts = (
        login.publishes or login.subscribes or may(login, "read", MESSAGES) or may(login, "write", MESSAGES)
    )
    return client_id if acts else f"{login.principal}\0{client_id}"


def may_publish(login: Login, topic: str) -> bool:
    """Whether a login allows publishing to a topic. Whoever may take jobs may also settle them."""
    if login.is_unrestricted:
        return True
    if topic.startswith("$queue/") and topic.endswith(_SETTLING):
        return may_subscribe(login, topic.rpartition("/")[0])
    if is_ordinary(topic) and may(login, "write", MESSAGES):
        return True
    return any(covers(allowed, topic) for allowed in login.publishes)


def may_subscribe(login: Login, topic_filter: str) -> bool:
    """Whether a login allows reading all that a filter matches. The right to view is not enough for a shared
    subscription or a queue, where a subscriber takes messages away from others.
    """
    if topic_filter.startswith(SHARE):
        topic_filter = topic_filter.split("/", 2)[-1]
    elif is_ordinary(topic_filter) and (
        may(login, "view", MESSAGES) or any(covers(allowed, topic_filter) for allowed in login.views)
    ):
        return True
    if login.is_unrestricted or (is_ordinary(topic_filter) and may(login, "read", MESSAGES)):
        return True
    return any(covers(allowed, topic_filter) for allowed in login.subscribes)

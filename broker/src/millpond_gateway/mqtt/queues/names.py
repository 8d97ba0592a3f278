"""Parses MQTT topics under `$queue/` and `$admin/`, and maps queues to topics of the cluster.

A queue `tasks/resize` is the topic `tasks--resize`. A queue whose name is already a valid name of a topic has
that topic, so MQTT's workers can share it with those of other protocols. Characters with a special meaning
are escaped. The mapping is reversible, so no two queues have the same topic.

The module also derives a worker's group from its client id.
"""

from __future__ import annotations

import re
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple

from millpond_gateway.mqtt.routing.filters import parse_shared_filter

QUEUE: Final = "$queue/"
ADMIN: Final = "$admin/queue/"
OWN: Final = ("$queue/", "$admin/")
DEAD: Final = "dlq/"
"""`$queue/dlq/NAME` has the dead letters of a queue."""

TOPIC_CHARACTERS_MAX: Final = 249 - len(".background.dlq")
"""Topic names have up to 249 characters, and a queue may need companion topics with such a suffix."""
KNOWN_MAX: Final = 1000
"""The size of the caches of parsed names."""
GROUP_CHARACTERS_MAX: Final = 200
"""The limit leaves room for the suffix of a group's name for dead letters."""

_SPECIAL: Final = re.compile(
    r"""
    (?: [^a-zA-Z0-9._/-]                    # what no topic's name may have
      | - (?=[^a-zA-Z0-9_])                 # a dash that would look like the beginning of a replacement
      | (?<![\s\S]) _ (?=_)                 # names of internal topics begin with __
      | (?<![\s\S]) \. (?=\.?(?![\s\S]))    # . and .. are not names
      | (?<=(?<![\s\S])millpond) \.         # topics that this product makes for itself
      | (?<=(?<![\s\S])mqtt) \.
      | \. (?= (?:critical|high|normal|low|background|dlq) (?![\s\S]))  # companions of another topic
    )+
    """,
    re.VERBOSE,
)
"""Matches the characters of a queue's name that `topic_of` has to escape."""


DEFAULT_GROUP: Final = "mqtt"
_MADE_UP: Final = re.compile(
    r"""
      mqtt[jx]?s?_[0-9a-f]{4,16} (\.[0-9a-f]+)?   # MQTT.js, MQTTX, and Node-RED before 1.3
    | nodered_?[0-9a-f]{12,}
    | paho\d{6,}                                  # Paho for Java
    | mosq (sub[|/_]\d+)? | mosq[/_]\w{18} | auto # mosquitto's clients and library
    | (a|hb)mqtt[/_]\w{8,} | ruby[0-9a-z]{16}
    | (?=.*\d)[0-9a-fA-F]{8} | [0-9a-fA-F]{20,}   # UUIDs with and without dashes, and digests
    """,
    re.VERBOSE,
)
"""Matches the client ids that MQTT libraries make up anew at each start, up to their first dash."""
_UUID: Final = re.compile(r"(auto-)?[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}.*", re.IGNORECASE)
_MAYBE_CHOSEN: Final = re.compile(r"(auto|[0-9a-f]{8})-", re.IGNORECASE)
"""An id that begins like this counts as made up only if it is a whole UUID. A user may have chosen it, as
with `auto-scaler-1`.
"""


class BadName(ValueError):
    """A topic or filter is not a valid address of a queue. The message says why."""


class Verb(StrEnum):
    """The operation that an MQTT topic selects. The value is the topic's last level, and is empty for
    MESSAGES, whose topic ends with the queue's name.
    """

    MESSAGES = ""
    ACK = "$ack"
    NACK = "$nack"
    REJECT = "$reject"
    CREATE = "create"
    CONFIG = "config"
    STATS = "stats"


_SETTLING: Final = (Verb.ACK, Verb.NACK, Verb.REJECT)


class Address(NamedTuple):
    """A parsed topic or filter under `$queue/` or `$admin/`: the operation, and its queue."""

    verb: Verb
    queue: str = ""
    is_dead: bool = False
    """Whether it addresses the queue's dead letters."""
    group: str | None = None
    """The group in `$share/GROUP/$queue/NAME`."""

    @property
    def mqtt_topic(self) -> str:
        """The MQTT topic of the queue's messages."""
        return f"{QUEUE}{DEAD if self.is_dead else ''}{self.queue}"


def is_queue_address(topic: str) -> bool:
    """Whether a topic or filter is under `$queue/` or `$admin/`, also inside a shared subscription."""
    if topic.startswith("$share/"):
        topic = topic.split("/", 2)[-1]
    return topic.startswith(OWN)


@lru_cache(KNOWN_MAX)
def parse_address(topic: str) -> Address:
    """Parse a topic or a filter. Raises BadName."""
    try:
        shared = parse_shared_filter(topic)
    except ValueError as error:
        raise BadName(str(error)) from None
    if shared is not None:
        group, inner = shared
        if not inner.startswith(QUEUE):
            raise BadName("only the messages of a queue can be shared")
        return _parse_queue_address(inner.removeprefix(QUEUE))._replace(group=group)
    if topic.startswith(QUEUE):
        return _parse_queue_address(topic.removeprefix(QUEUE))
    rest = topic.removeprefix(ADMIN)
    if rest == Verb.CREATE:
        return Address(Verb.CREATE)
    queue, _, verb = rest.rpartition("/")
    if rest == topic or verb not in (Verb.CONFIG, Verb.STATS):
        raise BadName(f"{topic!r} is not one of {ADMIN}create, {ADMIN}NAME/config and {ADMIN}NAME/stats")
    return Address(Verb(verb), parse_queue_name(queue))


def _parse_queue_address(rest: str) -> Address:
    queue, _, last = rest.rpartition("/")
    verb = Verb(last) if last in _SETTLING else Verb.MESSAGES
    if verb is Verb.MESSAGES:
        queue = rest
    is_dead = queue.startswith(DEAD)
    return Address(verb, _check_queue_name(queue.removeprefix(DEAD)), is_dead=is_dead)


def parse_queue_name(text: str) -> str:
    """Return the name of a queue that is given as `NAME` or as `$queue/NAME`. Raises BadName."""
    if "\0" in text:
        raise BadName("queue names may not have the character U+0000")
    return _check_queue_name(text.removeprefix(QUEUE))


def _check_queue_name(queue: str) -> str:
    if not queue:
        raise BadName("the name of the queue is missing")
    if "+" in queue or "#" in queue:
        raise BadName("queue names may not have wildcards; subscribe to each queue")
    if queue.startswith("$") or "/$" in queue:
        raise BadName("queue names may not have a level that begins with $")
    if queue.startswith(DEAD):
        raise BadName("queue names may not begin with dlq/")
    return queue


@lru_cache(KNOWN_MAX)
def topic_of(queue: str) -> str:
    """Return the cluster's topic for a queue name. Raises BadName if the result is too long."""
    topic = _SPECIAL.sub(_escape_match, queue).replace("/", "--")
    if len(topic) > TOPIC_CHARACTERS_MAX:
        raise BadName(
            f"the name of the queue is too long: as a topic it has {len(topic)} characters,"
            f" and {TOPIC_CHARACTERS_MAX} are allowed"
        )
    return topic


def _escape_match(found: re.Match[str]) -> str:
    """Return the escape for special characters: `-.`, their code points in hex with dots between them, and
    `-`.
    """
    return f"-.{'.'.join(f'{ord(character):x}' for character in found[0])}-"


def default_group_of(client_id: str) -> str:
    """Return the group that a client's id names: the part before its first dash, with _ for each invalid
    character.
    """
    name = re.sub(r"[^a-zA-Z0-9._]", "_", client_id.partition("-")[0])[:GROUP_CHARACTERS_MAX]
    return DEFAULT_GROUP if name in ("", ".", "..") else name


def is_unnamed(group: str) -> bool:
    """Whether a group is *unnamed*, which means that no user has chosen its name. That is the default group,
    and any group named after a client id that a library made up.
    """
    return group == DEFAULT_GROUP or _MADE_UP.fullmatch(group) is not None


def is_made_up(client_id: str) -> bool:
    """Whether a client's id names no group, because it is empty or a library made it up."""
    if _MAYBE_CHOSEN.match(client_id):
        return _UUID.fullmatch(client_id) is not None
    return is_unnamed(default_group_of(client_id))

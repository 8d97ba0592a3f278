"""Talks to one server, and keeps its answers in a form that can be compared with another server's."""

from __future__ import annotations

import dataclasses
import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import datetime, timedelta
from enum import Enum
from typing import Any, NamedTuple, Self
from uuid import UUID

from aiokafka.record.default_records import DefaultRecordBatch
from kio.schema.errors import ErrorCode
from kio.schema.index import api_key_map
from kio.serial import entity_reader
from kio.serial._introspect import classify_field

from millpond_gateway.kafka.protocol import records
from millpond_gateway.kafka.protocol.messages import _empty_value, _is_required, _schema_of
from millpond_gateway.kafka.refusals import _errors_in
from tests.integration.kafka.samples import frame_of
from tests.support.awake import awake

WAIT_SECONDS = 90
"""Longer than a new gateway expects members from other gateways, and tells unknown ones to ask again."""
KEYS = {name.title().replace("_", ""): key for key, name in api_key_map.items()}
CLOSED = "the connection was closed"
NOT_YET = {
    ErrorCode.coordinator_load_in_progress,
    ErrorCode.coordinator_not_available,
    ErrorCode.not_coordinator,
    ErrorCode.concurrent_transactions,
    ErrorCode.not_leader_or_follower,
    ErrorCode.leader_not_available,
}
"""Whether a server says this depends on its speed, so the request is repeated."""
CHOSEN = {
    **dict.fromkeys(("node_id", "broker_id", "leader_id", "controller_id", "coordinator_id"), "broker"),
    **dict.fromkeys(("replica_nodes", "isr_nodes"), "broker"),
    **dict.fromkeys(("member_id", "leader"), "member"),
    **dict.fromkeys(("member_epoch", "group_epoch", "assignment_epoch"), "epoch"),
    **{name: name for name in ("producer_id", "topic_id", "session_id", "cluster_id", "port", "log_dir")},
}
"""Fields whose values each server chooses. They are numbered as they appear, so that what is the same in one
server's answers has to be the same in the other's."""
ZERO_IS_NONE = (("session_id", 0), ("epoch", 0))
TEXTS = ("error_message", "batch_index_error_message", "documentation")
"""Fields for people. Their words are not compared."""
LABELS = (
    *("name", "topic", "topic_name", "group_id", "key", "resource_name", "transactional_id", "api_key"),
    *("index", "partition", "partition_index", "topic_id", "member_id"),
)
"""The first of these that a part has tells it from the others in its list, whose order means nothing."""


class Exchange(NamedTuple):
    """A request in words, and the fields of its answer by their paths."""

    api: str
    version: int
    what: str
    fields: dict[str, Any]


def build(kind: Any, values: dict[str, Any]) -> Any:
    """A request or a part. Fields that this version lacks are left out, and those not given are empty."""
    found = {}
    for field in dataclasses.fields(kind):
        if field.name not in values:
            if _is_required(field):
                found[field.name] = _empty_value(field)
            continue
        value, inner = values[field.name], classify_field(field).type_
        if isinstance(value, list):
            value = tuple(build(inner, each) if isinstance(each, dict) else each for each in value)
        elif field.metadata.get("kafka_type", "").startswith("timedelta"):
            value = timedelta(milliseconds=value)
        found[field.name] = value
    return kind(**found)


class Dialogue:
    """The requests of one scenario to one server."""

    def __init__(self, address: str, name: str) -> None:
        self.name = name
        """Of the scenario's topic, group and transactional id."""
        self.exchanges: list[Exchange] = []
        self._address = address.rpartition(":")[::2]
        self._open = ExitStack()
        self._sockets: dict[str, socket.socket] = {}
        self._numbers: dict[str, dict[Any, int]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._open.close()

    def ask(self, what: str, api: str, version: int, /, **values: Any) -> Any:
        """Send a request, keep its answer for the comparison, and return it."""
        try:
            return self.keep(what, api, version, self.wait(api, version, lambda _: True, **values))
        except TimeoutError:
            raise AssertionError(f"{self._address} has not answered {api} v{version} ({what})") from None

    def wait(self, api: str, version: int, is_done: Callable[[Any], Any], /, **values: Any) -> Any:
        """Repeat a request until its answer shows that the server has caught up, or for some seconds."""
        until = awake() + WAIT_SECONDS
        while True:
            self.send("", api, version, **values)
            answer = self.receive("", api, version)
            if answer is CLOSED or awake() > until:
                return answer
            if not any(code in NOT_YET for code, _ in _errors_in(answer, ())) and is_done(answer):
                return answer
            time.sleep(0.02)

    def send(self, connection: str, api: str, version: int, /, **values: Any) -> None:
        """Send a request on the connection of this name."""
        request = build(_schema_of(KEYS[api], version).request, values)
        self.send_bytes(connection, frame_of(KEYS[api], version, request))

    def send_bytes(self, connection: str, frame: bytes) -> None:
        if connection not in self._sockets:
            made = socket.create_connection(self._address, WAIT_SECONDS)
            self._sockets[connection] = self._open.enter_context(made)
        self._sockets[connection].sendall(len(frame).to_bytes(4) + frame)

    def receive(self, connection: str, api: str, version: int) -> Any:
        """The next answer, or CLOSED."""
        with self._sockets[connection].makefile("rb") as reader:
            size = reader.read(4)
            data = reader.read(int.from_bytes(size))
        if not size:
            del self._sockets[connection]
            return CLOSED
        kind = _schema_of(KEYS[api], version).response
        begin = 4 + kind.__header_schema__.__flexible__
        answer, read = entity_reader(kind)(data, begin)
        assert begin + read == len(data)
        return answer

    def keep(self, what: str, api: str, version: int, answer: Any) -> Any:
        """Keep an answer for the comparison."""
        fields = {"closed": True} if answer is CLOSED else dict(self._flattened("", "", answer))
        self.exchanges.append(Exchange(api, version, what, fields))
        return answer

    def _flattened(self, path: str, name: str, value: Any) -> Iterator[tuple[str, Any]]:
        if name in TEXTS:
            return
        if dataclasses.is_dataclass(value):
            for field in dataclasses.fields(value):
                inner = f"{path}.{field.name}".lstrip(".")
                yield from self._flattened(inner, field.name, getattr(value, field.name))
        elif name == "records" and value:
            for key, inner in _fields_of_batches(value):
                yield f"{path}{key}", self._plain(key.rpartition(".")[2], inner)
        elif isinstance(value, tuple) and value and dataclasses.is_dataclass(value[0]):
            seen: list[Any] = []
            for part in value:
                label = next(
                    (self._plain(key, getattr(part, key)) for key in LABELS if hasattr(part, key)), ""
                )
                inner = f"{path}[{label}{'+' * seen.count(label)}]"
                seen.append(label)
                yield inner, "present"
                yield from self._flattened(inner, "", part)
        elif isinstance(value, tuple):
            yield path, sorted(self._plain(name, each) for each in value)
        else:
            yield path, self._plain(name, value)

    def _plain(self, name: str, value: Any) -> Any:
        if name in CHOSEN and value not in (None, "", -1) and (CHOSEN[name], value) not in ZERO_IS_NONE:
            numbers = self._numbers.setdefault(CHOSEN[name], {})
            return f"{CHOSEN[name]} {numbers.setdefault(value, len(numbers))}"
        if isinstance(value, Enum):
            return value.name
        return "a time" if isinstance(value, datetime) else str(value) if isinstance(value, UUID) else value


def _fields_of_batches(data: bytes) -> Iterator[tuple[str, Any]]:
    while len(data) >= records.HEADER.size:
        header = records.Header._make(records.HEADER.unpack_from(data))
        size = records.LENGTH_END + header.batch_length
        batch, data = data[:size], data[size:]
        if len(batch) < size:  # Kafka cuts the last batch off at the limit of a fetch
            return
        is_timed_by_server = header.attributes & (records.CONTROL | records.LOG_APPEND_TIME)
        skipped = (
            "batch_length",
            "crc",
            *(("base_timestamp", "max_timestamp") if is_timed_by_server else ()),
        )
        path = f"[{header.base_offset}]"
        yield path, "present"
        yield from (
            (f"{path}.{name}", value) for name, value in header._asdict().items() if name not in skipped
        )
        for each in DefaultRecordBatch(batch):
            value = struct.unpack(">hi", each.value)[0] if header.attributes & records.CONTROL else each.value
            time_ms = None if is_timed_by_server else each.timestamp
            yield f"{path}.record[{each.offset}]", (each.key, value, each.headers, time_ms)

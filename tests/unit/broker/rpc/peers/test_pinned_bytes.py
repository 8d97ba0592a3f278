"""Commands and peer messages keep the bytes in `pinned_bytes.txt`, which logs and older brokers have."""

from __future__ import annotations

from pathlib import Path
from typing import get_args

import pytest

from millpond_broker.core.cluster import sessions
from millpond_broker.core.metadata import commands, outcomes, results
from millpond_broker.metadata import command_codec
from millpond_broker.peers import control_messages, observer_messages
from millpond_broker.rpc.peers import control_codec, observer_codec
from millpond_broker.rpc.peers.handshake import LinkRefused

LINES = [
    line.split(" ", 3)
    for line in Path(__file__).with_name("pinned_bytes.txt").read_text(encoding="utf-8").splitlines()
    if not line.startswith("#")
]
CODECS = {
    "command": (lambda value: (command_codec.encode(value), b""), lambda head, _: command_codec.decode(head)),
    "control": (control_codec.encode, control_codec.decode),
    "observer": (observer_codec.encode, observer_codec.decode),
}
NAMES = {
    "command": {**vars(commands)},
    "control": vars(sessions) | vars(commands) | vars(outcomes) | vars(results) | vars(control_messages),
    "observer": {**vars(observer_messages)},
}
KINDS = {
    "command": commands.Command,
    "control": control_messages.Question | control_messages.Reply,
    "observer": observer_messages.Subscription,
}


@pytest.mark.parametrize("codec", CODECS)
def test_values_and_their_bytes_are_as_pinned(codec):
    encode, decode = CODECS[codec]
    for _, data, direction, text in (line for line in LINES if line[0] == codec):
        head, _, body = data.partition("+")
        envelope = bytes.fromhex(head), bytes.fromhex(body)
        value = eval(text, NAMES[codec])
        if direction != ">":
            assert encode(value) == envelope, text
        if direction != "<":
            try:
                decoded = decode(*envelope)
            except LinkRefused as error:
                decoded = str(error)
            assert repr(decoded) == repr(value)  # unlike ==, this tells 0 from False, and types of tuples


@pytest.mark.parametrize("codec", CODECS)
def test_every_kind_of_message_is_pinned(codec):
    pinned = " ".join(text for name, _, direction, text in LINES if (name, direction) == (codec, "="))
    assert [kind for kind in get_args(KINDS[codec]) if f" {kind.__name__}(" not in f" {pinned}"] == []

"""Commands as bytes: every one there and back, and nothing that cannot be read is anything but refused."""

from __future__ import annotations

from random import Random
from typing import get_args

import pytest

from millpond.wire.errors import ErrorCode
from millpond_broker.core.metadata.apply import HANDLERS, Refused, apply
from millpond_broker.core.metadata.commands import (
    Barrier,
    BrokerStart,
    ClaimController,
    Command,
    DeleteTopic,
    DeleteUser,
    Envelope,
    InSyncMember,
    RegisterBroker,
    SetToken,
    SetTopicConfig,
    TruncationReport,
    Undecodable,
)
from millpond_broker.metadata.command_codec import (
    COMMAND_BYTES_MAX,
    FIELDS,
    CommandTooLarge,
    decode,
    decode_snapshot,
    encode,
    encode_snapshot,
)
from millpond_broker.metadata.mapper import Mapper
from millpond_broker.v1 import commands_pb2 as pb
from tests.support.builders.metadata import PROPOSER, cluster, id_of
from tests.unit.broker.core.metadata.full_image import lived
from tests.unit.broker.metadata.example_commands import EXAMPLES

FULL: list[Command] = [
    RegisterBroker(
        *(1, id_of("i"), "d", "a:1", "b:2", "r", "0.1"),
        feature_level=2,
        previous_epoch=2**40,
        cuts=(TruncationReport(id_of("t"), 3, None, 0), TruncationReport(id_of("t"), 4, 0, 2**40)),
    ),
    SetTopicConfig(id_of("t"), (), (), 2),
    SetToken("0a1b", "billing", b"#" * 32, 0, 2**40),
]
"""With the fields that came later."""


def envelope(command: Command) -> Envelope:
    return Envelope(PROPOSER, 2**40, 3, command)


def test_every_command_has_an_effect_an_example_and_a_field() -> None:
    """The table is exhaustive, on both sides."""
    commands = set(get_args(Command))
    assert set(FIELDS) == commands
    assert set(HANDLERS) == commands | {Undecodable}
    assert {type(command) for command in EXAMPLES} == commands
    fields = {field.name for field in pb.Envelope.DESCRIPTOR.oneofs_by_name["command"].fields}
    assert sorted(FIELDS.values()) == sorted(fields)


@pytest.mark.parametrize("command", [*EXAMPLES, *FULL], ids=lambda command: type(command).__name__)
def test_a_command_comes_back_as_it_went(command: Command) -> None:
    assert decode(encode(envelope(command))) == envelope(command)
    assert encode(envelope(command)) == encode(envelope(command))


@pytest.mark.parametrize("command", EXAMPLES, ids=lambda command: type(command).__name__)
def test_every_field_of_a_command_travels(command: Command) -> None:
    """A message field that the command lacks would be lost in silence."""
    message = pb.Envelope.DESCRIPTOR.fields_by_name[FIELDS[type(command)]].message_type
    assert message is not None
    assert {field.name for field in message.fields} == set(type(command).__slots__)


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (b"\xff", "not a command"),
        (b"", "format 0"),
        (pb.Envelope(format=2, barrier=pb.Barrier()).SerializeToString(), "format 2"),
        (pb.Envelope(format=1).SerializeToString(), "without a command"),
        (
            encode(envelope(Barrier())) + b"\xa2\x06\x02\x08\x01",
            "does not know",
        ),  # field 100: a later command
        (encode(envelope(DeleteTopic(b""))) + b"\xa2\x01\x02\x50\x01", "does not know"),  # and a later field
    ],
)
def test_commands_of_later_versions_are_refused_by_all_voters_with_one_reason(data: bytes, says: str) -> None:
    """By a reason that depends on the bytes alone."""
    read = decode(data)
    assert isinstance(read.command, Undecodable)
    assert says in read.command.reason
    image = cluster(1).image
    after, result = apply(image, image.version + 1, read)
    assert isinstance(result, Refused)
    assert result.code is ErrorCode.UNSUPPORTED_FORMAT
    assert after.proposers == image.proposers


def test_no_bytes_make_the_decoder_or_the_image_fail() -> None:
    """`apply` never fails for a decodable command; and everything decodes to something."""
    random = Random(7)
    image = lived()
    for command in (*EXAMPLES, *FULL):
        valid = encode(envelope(command))
        for _ in range(300):
            data = bytearray(valid)
            for _ in range(random.randint(1, 3)):
                data[random.randrange(len(data))] = random.randrange(256)
            cut = bytes(data[: random.randint(0, len(data))]) if random.random() < 0.3 else bytes(data)
            apply(image, image.version + 1, decode(cut))


def test_a_command_has_a_bounded_size() -> None:
    large = SetTopicConfig(id_of("t"), (("k", "v" * COMMAND_BYTES_MAX),), ())
    with pytest.raises(CommandTooLarge):
        encode(envelope(large))


def test_a_number_that_does_not_fit_is_our_bug_and_never_gets_into_a_log() -> None:
    with pytest.raises(ValueError, match="out of range"):
        encode(envelope(ClaimController(-1, 1)))


def test_a_text_that_cannot_be_encoded_is_not_changed_to_fit() -> None:
    with pytest.raises(ValueError, match=r"(?i)utf-8|unicode"):
        encode(envelope(DeleteUser("\udcff")))


def test_a_class_whose_fields_differ_from_its_message_cannot_be_mapped() -> None:
    for kind, message in ((BrokerStart, pb.InSyncMember), (InSyncMember, pb.BrokerStart)):
        with pytest.raises(AssertionError, match="different fields"):
            Mapper().conversion(kind, message.DESCRIPTOR)


def test_a_snapshot_comes_back_from_its_bytes_and_other_bytes_are_refused() -> None:
    assert decode_snapshot(encode_snapshot(lived())) == lived()
    for data in (b"", b"[]", b"{}", b'{"format":1}', b"\xff", encode_snapshot(lived())[:-1]):
        with pytest.raises(ValueError, match="not a metadata snapshot"):
            decode_snapshot(data)

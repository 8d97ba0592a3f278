"""What precedes values with schemas."""

from __future__ import annotations

import pytest

from millpond.wire.schemas.framing import framed, position_in, unframed


@pytest.mark.parametrize("position", [(0,), (1,), (0, 0), (300, 2, 64)])
def test_the_position_of_a_message_is_read_again(position: tuple[int, ...]) -> None:
    data = framed(7, b"value", position)
    head = unframed(data)
    assert head is not None
    assert head.schema_id == 7
    found, start = position_in(data, head.start)
    assert found == position
    assert data[start:] == b"value"


def test_the_first_message_takes_one_byte() -> None:
    assert framed(1, b"", (0,)) == b"\0\0\0\0\x01\0"


@pytest.mark.parametrize("data", [b"", b"\0\0\0", b'{"id": 7}', b"\x01\0\0\0\x01"])
def test_other_values_have_no_head(data: bytes) -> None:
    assert unframed(data) is None


@pytest.mark.parametrize("data", [b"", b"\x80", b"\xff" * 9, b"\x01", b"\xd0\x0f" + b"\0" * 2000])
def test_a_position_that_is_none_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError, match="position"):
        position_in(data, 0)

"""A broker's log line for people."""

from __future__ import annotations

import json

import pytest

from millpond.cli.log_lines import LINE_CHARACTERS_MAX, readable


def line(**fields: object) -> bytes:
    head = {"ts": "2026-11-21T05:38:12.123Z", "level": "info", "logger": "l", "event": "cut"}
    return json.dumps(head | fields).encode()


def test_time_level_event_and_facts_are_one_line() -> None:
    level, text = readable(line(topic="orders", end=7, why="a b", all=[1, 2], none=None))
    assert level == "info"
    assert text[:12].endswith("12.123")
    assert text[13:] == 'info    cut topic=orders end=7 why="a b" all=[1,2] none=null'


def test_a_message_follows_its_event_unless_it_repeats_it() -> None:
    assert readable(line(end=7, message="A log was cut."))[1].endswith(" cut: A log was cut. end=7")
    assert readable(line(message="cut"))[1].endswith("info    cut")


def test_a_logged_traceback_is_shown_as_its_last_line() -> None:
    text = readable(line(level="error", trace="Traceback:\n  File x\nValueError: no"))[1]
    assert text.endswith('cut trace="ValueError: no"')


@pytest.mark.parametrize(
    "raw",
    [b"millpond broker: it failed", b"[]", b"7", b"{}", b'{"ts": 1}', b"[" * 100_000, b"", line(ts="now")],
)
@pytest.mark.usefixtures("deep_recursion")
def test_lines_that_are_not_broker_logs_are_shown_unchanged(raw: bytes) -> None:
    level, text = readable(raw)
    assert level == ""
    assert text[:20] == raw[:20].decode()


def test_control_characters_in_logs_do_not_reach_the_terminal() -> None:
    for raw in (line(why="\x1b[2J\r\n"), b"\x1b]0;title\x07\xff\r"):
        assert readable(raw)[1].isprintable()


def test_a_long_line_is_cut() -> None:
    assert len(readable(line(why="x" * 10_000))[1]) == LINE_CHARACTERS_MAX

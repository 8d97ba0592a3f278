"""Prints the output of a job as it is made, for `millpond tasks show --follow`.

Texts run together, and each other value is a line of JSON. What is printed cannot be taken back, so a
restart mark is a line that says how much of it no longer counts.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from typing import TYPE_CHECKING

from millpond.cli.output import counted, object_text
from millpond.cli.terminal import harmless

if TYPE_CHECKING:
    from millpond.cli.session import CommonOptions
    from millpond.tasks import JobOutput, OutputItem


class _Transcript:
    """Turns the items of one output into text for people."""

    def __init__(self) -> None:
        self._items_by_part = Counter[int]()
        self._is_in_line = False
        self._is_empty = True

    def text_of(self, item: OutputItem) -> str:
        self._is_empty = False
        if item.is_restart:
            return self._line(self._restart_text(item))
        self._items_by_part[item.part] += 1
        if not isinstance(item.value, str):
            return self._line(json.dumps(item.value, ensure_ascii=False))
        if item.value:
            self._is_in_line = not item.value.endswith("\n")
        return item.value

    def ending(self) -> str:
        """Return what sets the output apart from the text that follows it."""
        return "" if self._is_empty else self._line("")

    def _restart_text(self, mark: OutputItem) -> str:
        printed = self._items_by_part.total()
        withdrawn = sum(self._items_by_part.pop(part, 0) for part in mark.withdrawn)
        return f"--- restart: withdraws {withdrawn:,} of {counted(printed, 'item')} so far ---"

    def _line(self, text: str) -> str:
        start = "\n" if self._is_in_line else ""
        self._is_in_line = False
        return f"{start}{text}\n"


async def print_output(common: CommonOptions, output: JobOutput) -> None:
    """Print an output until its job has ended."""
    transcript = _Transcript()
    try:
        async for first in output:
            for item in (first, *output.take_ready()):
                if common.as_objects:
                    sys.stdout.write(object_text(item.as_dict(), common.output))
                else:
                    sys.stdout.write(harmless(transcript.text_of(item)))
            sys.stdout.flush()
    finally:  # an error or the shell's prompt gets a line of its own too
        sys.stdout.write(transcript.ending())

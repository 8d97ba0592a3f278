"""The manual's table of errors has every error, and says of each what the code does."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from millpond.wire.errors import ERRORS, DeliveryTimeout, MillpondError, OperationTimeout, Outcome

PAGE = Path(__file__).parents[4] / "docs/reference/errors.md"
ROWS = {
    cells[0].strip("`"): cells[1:]
    for line in PAGE.read_text(encoding="utf-8").splitlines()
    if re.match(r"\| `\w+` \|", line)
    for cells in [[cell.strip() for cell in line.strip("| ").split(" | ")]]
}


def test_the_page_has_each_error_once_and_no_other() -> None:
    names = re.findall(r"^\| `(\w+)` \|", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    assert sorted(names) == sorted(cls.__name__ for cls in ERRORS.values())


@pytest.mark.parametrize("cls", ERRORS.values(), ids=lambda cls: cls.__name__)
def test_a_row_says_what_happened_what_to_do_and_whether_to_retry(cls: type[MillpondError]) -> None:
    code, happened, advice, retry, done = ROWS[cls.__name__]
    assert code == f"`{cls.code}`"
    assert happened.endswith(".")
    assert advice.endswith(".")
    takes_it_from_its_cause = cls in (DeliveryTimeout, OperationTimeout)
    assert retry == ("as its cause" if takes_it_from_its_cause else "yes" if cls.retriable else "no")
    assert done == ("perhaps" if cls.outcome is Outcome.UNKNOWN else "no")

"""The table of intended differences claims nothing that no test checks."""

from pathlib import Path

from tests.contract.differences import INTERFACES, ROWS


def test_a_test_asks_for_each_row() -> None:
    tests = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*.py"))
    assert [row.case for row in ROWS if f'"{row.case}"' not in tests] == []


def test_each_row_names_interfaces_a_difference_and_a_reason() -> None:
    for row in ROWS:
        assert set(row.interfaces.split(", ")) <= set(INTERFACES), row
        assert row.there != row.usually, row
        assert row.because, row
        assert {other.usually for other in ROWS if other.case == row.case} == {row.usually}, row

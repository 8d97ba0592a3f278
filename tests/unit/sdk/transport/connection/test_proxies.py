"""When streams that are cut give a warning."""

import pytest

from millpond._transport.connection.proxies import ProxySigns

RESET = "Received RST_STREAM with error code 2"


@pytest.mark.parametrize(
    ("details", "times", "warnings"),
    [
        (RESET, [0, 1, 1, 1], 0),
        (RESET, [0, 60, 120], 1),
        (RESET, range(0, 2000, 200), 0),
        (RESET, range(500), 2),
        ("HTTP status 413", range(3), 1),
        ("HTTP status 502", range(9), 0),
        ("connection closed", range(9), 0),
    ],
)
def test_only_frequent_cuts_give_a_warning_and_it_is_seldom_repeated(details, times, warnings, caplog):
    signs = ProxySigns("front:1")
    for now in times:
        signs.error_of(details, "Produce", now)
    assert caplog.text.count("streams to front:1 keep being cut") == warnings

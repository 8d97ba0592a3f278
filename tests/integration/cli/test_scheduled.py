"""`millpond produce --delay` and `millpond scheduled` against a real broker."""

from __future__ import annotations

import json
from typing import Any

from tests.support.cli import Cli


def produced(cli: Cli, lines: bytes, *options: str) -> list[dict[str, Any]]:
    """What the command printed of each message."""
    return list(map(json.loads, cli.run("produce", *options, "-o", "json", stdin=lines).stdout.splitlines()))


def test_what_is_produced_for_later_is_listed_cancelled_and_sent(cli: Cli) -> None:
    topic = cli.topic()
    first, second = produced(cli, b"a\nb\n", topic, "--delay", "1h30m", "--key", "k")
    assert (first["topic"], first["replaced"]) == (topic, False)
    cron = ("--cron", "0 2 * * *", "--timezone", "Europe/Paris", "--id", "nightly", "--priority", "low")
    (report,) = produced(cli, b"report\n", topic, *cron)
    listed = {each["id"]: each for each in cli.json("scheduled", "ls", topic)}
    assert listed.keys() == {first["id"], second["id"], "nightly"}
    assert (listed["nightly"]["timezone"], listed["nightly"]["at"]) == ("Europe/Paris", report["at"])
    assert listed[first["id"]] == {
        "topic": topic,
        "id": first["id"],
        "at": first["at"],
        "key": "k",
        "size_bytes": 2,
        "priority": "normal",
        "cron": "",
        "timezone": "",
        "reason": "",
        "version": listed[first["id"]]["version"],
    }
    cancel = ("scheduled", "cancel", topic, "nightly", "--if-version")
    cli.refusal(*cancel, listed[first["id"]]["version"])
    assert cli.text(*cancel, listed["nightly"]["version"]) == "cancelled nightly\n"
    assert "no scheduled message" in cli.refusal("scheduled", "cancel", topic, "nightly")
    assert "--id names one" in cli.refusal("produce", topic, "--delay", "1h", "--id", "a", stdin=b"a\nb\n")
    assert len(cli.text("scheduled", "list", topic).splitlines()) == 3

"""Each key stays in order over HTTP while its topic grows to a multiple (rules 85 to 87)."""

from __future__ import annotations

import json
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from itertools import count

from millpond.wire.partitioner import partition_for
from tests.support.gateway import Gateway, next_event, open_stream, rows

KEYS = [f"key-{number}" for number in range(12)]


def by_key(messages) -> dict[str, list[int]]:
    found = defaultdict(list)
    for message in messages:
        found[message["key"]].append(int(message["value"]))
    return dict(found)


def test_requests_write_through_growths_and_every_reader_keeps_the_order(gateway: Gateway, topic: str):
    path, now_ms, rounds = f"/v1/topics/{topic}", round(1000 * time.time()), count()

    def send_round() -> list[int]:
        """The message that names a partition makes the gateway place the keys. Time runs backwards."""
        number = next(rounds)
        fields = {"value": str(number), "timestamp": now_ms - number}
        messages = [{"key": key} | fields for key in KEYS] + [{"key": "chosen", "partition": 0} | fields]
        return [it["partition"] for it in gateway.ok("POST", f"{path}/messages", messages)["results"]]

    send_round()
    with ThreadPoolExecutor(1) as pool:
        for partitions in 2, 6:
            growing = pool.submit(gateway.ok, "PATCH", path, {"partitions": partitions})
            while not growing.done():
                assert send_round()[-1] == 0
            growing.result()
            assert send_round() == [*(partition_for(key.encode(), partitions) for key in KEYS), 0]
    numbers = list(range(next(rounds)))
    expected, total = dict.fromkeys([*KEYS, "chosen"], numbers), len(numbers) * (len(KEYS) + 1)

    assert by_key(rows(gateway, f"{path}/messages?start=oldest", "messages")) == expected
    assert by_key(rows(gateway, f"{path}/messages?start=newest", "messages")[::-1]) == expected

    streamed, headers = [], {}
    for end in 5, total // 2, total:
        with open_stream(gateway, f"{path}/stream", **headers) as stream:
            assert next_event(stream)["event"] == "start"
            while len(streamed) < end:
                if "data" in (event := next_event(stream)):
                    streamed.append(json.loads(event["data"]))
                    headers = {"Last-Event-ID": event["id"]}
    assert by_key(streamed) == expected

    poll = gateway.ok("POST", "/subscribe", {"group": topic, "topics": [topic]})["poll"]
    polled, request = [], {"limit": 50, "wait": 30}
    while len(polled) < total:
        answer = gateway.ok("POST", poll, request)
        assert answer["messages"]
        polled += answer["messages"]
        request["done"] = answer["done"]
    gateway.ok("DELETE", poll.removesuffix("/poll"))
    assert by_key(polled) == expected

"""Sends measurements as devices do, which try again until they have an answer, and writes down each answer.

python load.py [COUNT] [DEVICES]
"""

import http.client
import json
import os
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ADDRESS = os.environ.get("INGEST", "127.0.0.1:8000")


def device(number: int, count: int) -> list[str]:
    """Send the measurements of one device in their order; the answers as lines of JSON."""
    headers = {"Authorization": f"Bearer device-{number}"}
    answers = []
    connection = http.client.HTTPConnection(ADDRESS, timeout=15)
    for value in range(count):
        measurement = {"id": str(uuid.uuid4()), "name": "counter", "value": value}
        body = json.dumps(measurement)  # every retry has the same ID
        while True:
            try:
                connection.request("POST", "/metrics", body, headers)
                answer = connection.getresponse()
                text = answer.read()
            except (OSError, http.client.HTTPException):  # the server is away
                connection.close()
                time.sleep(0.2)
                continue
            if answer.status == 201:
                answers.append(json.dumps({"device": f"device-{number}", **measurement, **json.loads(text)}))
                break
            time.sleep(float(answer.headers.get("Retry-After", 1)))
    connection.close()
    return answers


def append(count: int) -> float:
    """Seconds to append as many measurements to a plain file, each safe on disk before the next."""
    path = Path("plain.log")
    began = time.perf_counter()
    with path.open("ab") as file:
        for value in range(count):
            file.write(b'{"name": "counter", "value": %d}\n' % value)
            file.flush()
            os.fsync(file.fileno())
    path.unlink()
    return time.perf_counter() - began


def main(count: int = 2000, devices: int = 20) -> None:
    """Send `count` measurements, and compare."""
    began = time.perf_counter()
    with ThreadPoolExecutor(devices) as pool:
        answers = [
            line for each in pool.map(device, range(devices), [count // devices] * devices) for line in each
        ]
    seconds = time.perf_counter() - began
    Path("answers.jsonl").write_text("\n".join(answers) + "\n")
    print(f"{len(answers)} acknowledged, {len(answers) / seconds:.0f}/s")
    print(f"appended to a plain file with fsync: {count / append(count):.0f}/s")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

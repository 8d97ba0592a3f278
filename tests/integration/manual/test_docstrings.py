"""Each example in the SDK's docstrings runs against a real broker, and prints what the docstring shows.

An example gets a connected `client`, and a topic `orders` with three records. A task example gets an `app`
with the task `add`, and a worker that starts once the example has defined its tasks.
"""

import ast
import re
import textwrap
from contextlib import ExitStack
from pathlib import Path

import pytest

import millpond
from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import localhost, run

pytestmark = pytest.mark.gate

SDK = Path(millpond.__file__).parent
EXAMPLE = re.compile(r"Example:\n +```python\n(.*?) +```\n\n +```text\n(.*?) +```", re.DOTALL)
ASYNCIO = """
import asyncio, millpond
async def main():
    async with millpond.connect() as client:
{}
asyncio.run(main())
"""
SYNCHRONOUS = """
import millpond.sync
with millpond.sync.connect() as client:
{}
"""
APP = """
import asyncio
from millpond.tasks import App
app = App("shop")
@app.task
def add(a: int, b: int) -> int:
    return a + b
{}
def example():
{}
async def main():
    async with app.running():
        await asyncio.to_thread(example)
asyncio.run(main())
"""


def examples():
    for path in sorted(SDK.rglob("*.py")):
        source = path.read_text()
        found = [*EXAMPLE.finditer(source)]
        assert len(found) == source.count(" Example:\n"), f"an example in {path} shows no output"
        for each in found:
            module, line = path.relative_to(SDK).as_posix(), source.count("\n", 0, each.start()) + 1
            yield pytest.param(module, *map(textwrap.dedent, each.groups()), id=f"{module}:{line}")


def program(module, code):
    if module.startswith("tasks/"):
        statements = ast.parse(code).body
        last_task = max(
            (each.end_lineno for each in statements if isinstance(each, ast.FunctionDef)), default=0
        )
        lines = code.splitlines(keepends=True)
        return APP.format("".join(lines[:last_task]), textwrap.indent("".join(lines[last_task:]), " " * 4))
    if module.startswith("embedded/"):
        return code
    template = SYNCHRONOUS if module.startswith("sync/") else ASYNCIO
    return template.format(textwrap.indent(code, " " * 8))


@pytest.mark.parametrize(("module", "code", "output"), [*examples()])
def test_an_example_prints_what_its_docstring_shows(module, code, output, tmp_path):
    with LocalCluster() as cluster:
        with cluster.sync_client() as client, client.producer() as producer:
            client.admin.create_topic("orders", partitions=1)
            producer.send_many("orders", [b"placed", b"paid", b"sent"], keys=[b"order-17"] * 3)
        code = code.replace("localhost:7070", localhost(cluster))
        run(cluster, tmp_path, ExitStack(), ("python", program(module, code), output))

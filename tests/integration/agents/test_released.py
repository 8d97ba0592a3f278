"""An agent's job survives an upgrade from the release that stored no prompts."""

import os
import subprocess
import sys

import pytest

from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import ROOT
from tests.support.history import SOURCES, extract_source

RELEASE = "18d11c713"
PROGRAM = """
import asyncio, sys
import millpond
from pydantic_ai import Agent, RunContext
from millpond.pydantic_ai import MillpondDurability
from millpond.tasks import App

_, source, phase = sys.argv
assert millpond.__file__.startswith(source)
app = App("released")
agent = Agent("test", name="clerk", capabilities=[MillpondDurability()])
hanging = asyncio.Event()

@agent.tool
async def look_up(ctx: RunContext) -> str:
    print("look up", ctx.prompt)
    if ctx.prompt == "broken":
        await hanging.wait()
        raise ConnectionError
    return ctx.prompt

@agent.tool
async def slow(ctx: RunContext) -> None:
    if ctx.prompt == "broken":
        print("slow")
        hanging.set()
        await asyncio.sleep(0.5)

payer = Agent("test", name="payer", capabilities=[MillpondDurability()])

@payer.tool_plain(requires_approval=True)
def refund() -> None:
    print("refund")

@app.task(name="talk")
async def talk() -> list[bool]:
    results = await asyncio.gather(agent.run("one"), agent.run("two"))
    try:
        await agent.run("broken")
    except ConnectionError:
        await payer.run("pay")
    results.append(await agent.run("three"))
    return [word in result.output for word, result in zip(["one", "two", "three"], results)]

async def main():
    async with app.running():
        if phase == "start":
            job = await talk.using(id="job").aenqueue()
            while (await job.ainfo()).waits_for != "signal":
                await asyncio.sleep(0.05)
        else:
            job = app.job("job")
            await job.asignal((await job.ainfo()).step, True)
            print(await job.aresult(timeout=40))

asyncio.run(main())
"""


@pytest.mark.new_interpreter
def test_a_job_that_the_release_has_started_finishes_and_repeats_no_tool(tmp_path):
    extract_source(RELEASE, tmp_path)

    def run(source, phase):
        path = os.pathsep.join(str(source / folder) for folder in SOURCES)
        variables = os.environ | {"PYTHONPATH": path, "MILLPOND_BOOTSTRAP": cluster.bootstrap}
        command = [sys.executable, "-c", PROGRAM, str(source), phase]
        return subprocess.check_output(command, env=variables, text=True, timeout=90).splitlines()

    with LocalCluster() as cluster:
        assert sorted(run(tmp_path, "start")) == ["look up broken", "look up one", "look up two", "slow"]
        assert run(ROOT, "finish") == ["refund", "look up three", "[True, True, True]"]

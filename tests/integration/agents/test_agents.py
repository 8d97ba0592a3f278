"""An agent in a job repeats no request and no tool, whatever waits and failures lie in between."""

import asyncio
import subprocess
import sys
from collections import Counter
from datetime import timedelta

import pytest
from fastmcp import FastMCP
from pydantic_ai import Agent, DeferredToolRequests
from pydantic_ai.capabilities import AbstractCapability, HandleDeferredToolCalls
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from millpond.pydantic_ai import MillpondDurability
from millpond.tasks import App, current
from tests.integration.agents.scripts import scripted, task_of
from tests.integration.manual.quickstart import ROOT, blocks


def refunding(runs, *capabilities, **options):
    model = scripted(runs, ("refund", "{}"))
    agent = Agent(model, name="a", capabilities=[MillpondDurability(), *capabilities], **options)

    @agent.tool_plain(requires_approval=True)
    def refund() -> str:
        runs["refund"] += 1
        return "paid"

    return agent


@pytest.mark.parametrize(
    ("answer", "said"), [(True, "paid"), ("too old", "too old"), (1, "denied"), (None, "in time")]
)
def test_a_tool_waits_for_its_approval_without_a_worker(millpond_tasks, caplog, answer, said):
    runs = Counter()
    job = task_of(refunding(runs)).enqueue()
    millpond_tasks.drain()
    signal = job.info().step
    assert (job.info().state, signal.rpartition(" ")[0]) == ("scheduled", "approve refund")
    assert "cuts off a branch" not in caplog.text
    assert job.info().due_at - millpond_tasks.now == timedelta(days=7), "no pass is planned before that"
    if answer is None:
        millpond_tasks.advance(days=7)
    else:
        job.signal(signal, answer)
    assert said in job.result()
    assert (runs["model"], runs["refund"]) == (2, answer is True)
    asked = {"signal": signal, "tool": "refund", "arguments": {}}
    assert [item.value for item in job.output()] == [asked, job.result()]


def test_a_repeated_approval_does_not_count_for_the_call_of_a_later_run(millpond_tasks):
    paid = []

    async def stream(messages, _info):
        yield {0: DeltaToolCall("refund", '{"order": 1}', tool_call_id="0")} if len(messages) == 1 else "done"

    agent = Agent(FunctionModel(stream_function=stream), name="a", capabilities=[MillpondDurability()])

    @agent.tool_plain(requires_approval=True)
    def refund(order: int) -> None:
        paid.append(order)

    @App("agents").task
    async def ask(order: int) -> None:
        await agent.run(str(order))
        await current().acontinue_as(ask.later(order + 1))

    job = ask.enqueue(1)
    millpond_tasks.drain()
    signal = job.info().step
    for _ in range(2):
        job.signal(signal, True)
        millpond_tasks.drain()
    assert paid == [1]


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_handlers_token_is_the_name_of_a_signal(millpond_tasks, is_answered):
    runs, asked = Counter(), []

    async def ask(_context, requests, token):
        asked.append((current().id, token, requests.approvals[0].tool_call_id))

    job = task_of(refunding(runs, HandleDeferredToolCalls(ask, timeout=timedelta(minutes=5)))).enqueue()
    millpond_tasks.drain()
    if is_answered:
        job.signal(asked[0][1], {"approvals": {asked[0][2]: True}})
    job.result()
    assert ([each[0] for each in asked], runs["refund"]) == ([job.id], is_answered)


def test_an_agent_whose_output_has_the_requests_returns_them(millpond_tasks):
    agent = refunding(Counter(), output_type=[str, DeferredToolRequests])

    @App("agents").task
    async def ask() -> int:
        return len((await agent.run("go")).output.approvals)

    assert ask.enqueue().result() == 1


def test_calls_side_by_side_keep_their_results_when_they_begin_in_another_order(millpond_tasks):
    runs = Counter()
    calls = [("double", f'{{"number": {number}}}') for number in (1, 2, 3)]

    class Shuffling(AbstractCapability):
        async def before_tool_execute(self, _context, *, args, **_):
            for _ in range(50 * (args["number"] if current().attempt == 1 else 3 - args["number"])):
                await asyncio.sleep(0)
            return args

    agent = Agent(scripted(runs, *calls), name="a", capabilities=[Shuffling(), MillpondDurability()])

    @agent.tool_plain
    async def double(number: int) -> int:
        runs[number] += 1
        if number == 3 and runs[number] == 1:
            raise ConnectionError
        return 2 * number

    assert task_of(agent, retries=1).enqueue().result() == "2;4;6;"
    assert runs == {"model": 2, 1: 1, 2: 1, 3: 2}


def test_several_runs_with_an_mcp_server_are_repeated_without_it(millpond_tasks):
    runs, server = Counter(), FastMCP()

    @server.tool
    def count() -> int:
        runs["count"] += 1
        return runs["count"]

    tools = MCPToolset(server, id="counter")
    agent = Agent(
        scripted(runs, ("count", "{}")), name="a", toolsets=[tools], capabilities=[MillpondDurability()]
    )

    @App("agents").task
    async def ask() -> list[str]:
        answers = await asyncio.gather(agent.run("one"), agent.run("two"))
        await current().asleep("a pause", 60)
        return sorted(answer.output for answer in [*answers, await agent.run("three")])

    assert ask.enqueue().result() == ["1;", "2;", "3;"]
    assert runs == {"model": 6, "count": 3}


def test_outside_a_job_and_inside_a_step_the_agent_runs_as_usual(millpond_tasks):
    model = FunctionModel(lambda _messages, _info: ModelResponse([TextPart("plain")]))  # it cannot stream
    agent = Agent(model, name="a", capabilities=[MillpondDurability()])

    async def plain() -> str:
        return (await agent.run("go")).output

    @App("agents").task
    async def ask() -> str:
        return await current().astep("all of it", plain)

    job = ask.enqueue()
    assert (asyncio.run(plain()), job.result()) == ("plain", "plain")
    assert ([step.name for step in job.info().steps], list(job.output())) == (["all of it"], [])


@pytest.mark.new_interpreter
def test_the_guides_test_passes(tmp_path):
    for _, code, _ in blocks((ROOT / "docs/tasks/agents.md").read_text(), "python"):
        (tmp_path / code.split()[1]).write_text(code)
    subprocess.run([sys.executable, "-m", "pytest", "--quiet"], cwd=tmp_path, check=True, timeout=120)

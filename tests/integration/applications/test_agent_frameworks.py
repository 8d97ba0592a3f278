"""The manual's recipes for agent frameworks survive a 429, approvals and a killed worker."""

import os
import signal
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from millpond.tasks import App
from millpond.testing import LocalCluster
from tests.integration.manual.quickstart import ROOT, blocks
from tests.support.waiting import block_until

SCRIPT = """
import os, signal
from pathlib import Path

def note(event):
    with open("events", "a") as file:
        print(event, file=file)
    return event

def next_tool(results):
    event = note(f"request {len(results)}")
    is_first = Path("events").read_text().count(event) == 1
    if is_first and len(results) == 1:
        raise RuntimeError("429 Too Many Requests")
    if is_first and len(results) == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    return ["look_up", "refund", "refund", None][len(results)]
"""
GRAPH = """
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt

def model(state):
    results = [message.content for message in state["messages"] if message.type == "tool"]
    tool = next_tool(results)
    calls = [{"name": tool, "args": {}, "id": f"call{len(results)}"}] if tool else []
    return {"messages": [AIMessage(" ".join(results), tool_calls=calls)]}

def look_up():
    "Find the order."
    return note("found")

def refund():
    "Refund the order."
    return note("paid") if interrupt("refund?") else "denied"

builder = StateGraph(MessagesState).add_node(model).add_node(ToolNode([look_up, refund]))
builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
"""
AGENT = """
from agents import ModelResponse, Usage, function_tool
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage

class Scripted:
    async def get_response(self, *, input, **_):
        results = [item["output"] for item in input if item.get("type") == "function_call_output"]
        if tool := next_tool(results):
            item = ResponseFunctionToolCall(
                type="function_call", name=tool, arguments="{}", call_id=f"call{len(results)}"
            )
        else:
            text = {"type": "output_text", "text": " ".join(results), "annotations": []}
            item = ResponseOutputMessage(
                type="message", id="last", role="assistant", status="completed", content=[text]
            )
        return ModelResponse([item], Usage(), None)

@function_tool
def look_up() -> str:
    return note("found")

@function_tool(needs_approval=True)
def refund() -> str:
    return note("paid")

model, tools = Scripted(), [look_up, refund]
"""
WORKER = """
import warnings, millpond.tasks, recipe
recipe.app.run()
"""


@contextmanager
def worker(cluster, directory):
    variables = {  # none of the developer's API keys or tracing settings
        "PATH": os.environ["PATH"],
        "MILLPOND_BOOTSTRAP": cluster.bootstrap,
        "OPENAI_AGENTS_DISABLE_TRACING": "1",
        "LANGSMITH_TRACING": "false",
    }
    with subprocess.Popen([sys.executable, "-c", WORKER], cwd=directory, env=variables) as process:
        try:
            yield process
        finally:
            process.kill()


def decide(job, is_approved, previous=None):
    def is_asking():
        info = job.info()
        assert not info.is_final, info.errors
        return info.waits_for == "signal" and info.step != previous

    block_until(is_asking, seconds=90)
    name = job.info().step
    job.signal(name, is_approved)
    return name


@pytest.mark.new_interpreter
@pytest.mark.parametrize("module", ["my_graph", "my_agent"])
def test_a_recipe_repeats_only_the_interrupted_requests(tmp_path, module):
    pytest.importorskip("langgraph", reason="make agents-check installs both frameworks")
    page = (ROOT / "docs/tasks/agent-frameworks.md").read_text()
    [recipe] = [code for _, code, _ in blocks(page, "py") if module in code]
    (tmp_path / "recipe.py").write_text(recipe)
    (tmp_path / f"{module}.py").write_text(SCRIPT + (GRAPH if module == "my_graph" else AGENT))

    with LocalCluster() as cluster, closing(App("support", bootstrap=cluster.bootstrap)) as app:

        @app.task(name="recipe.answer")
        def answer(question: str) -> str: ...

        job = answer.enqueue("Refund my order.")
        with worker(cluster, tmp_path) as process:
            first = decide(job, True)
            assert process.wait(60) == -signal.SIGKILL
        with worker(cluster, tmp_path):
            decide(job, False, first)
            assert job.result(timeout=60).startswith("found paid ")

    events = ", ".join((tmp_path / "events").read_text().splitlines())
    assert events == "request 0, found, request 1, request 1, paid, request 2, request 2, request 3"

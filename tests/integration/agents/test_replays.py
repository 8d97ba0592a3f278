"""A replay gives each run its own history, repeats no tool, and stops if it cannot do so."""

import ast
import asyncio
from collections import Counter

import pytest
from pydantic_ai import Agent, ModelHTTPError, ModelRateLimitError, RunContext, UnexpectedModelBehavior
from pydantic_ai.messages import ModelMessage, ModelRequest, ModelResponse, TextPart, UserPromptPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from millpond.pydantic_ai import MillpondDurability
from millpond.tasks import App, JobFailed, current
from millpond.tasks._rules import passes
from tests.integration.agents.scripts import scripted, task_of
from tests.integration.manual.quickstart import ROOT, blocks


def agent_of(model, **options):
    model = model if isinstance(model, FunctionModel) else FunctionModel(stream_function=model)
    return Agent(model, name="a", capabilities=[MillpondDurability()], **options)


def enqueue(body, **options):
    return App("agents").task(name="ask", **options)(body).enqueue()


def echoing(runs):
    agent = agent_of(scripted(runs, ("echo", "{}")))

    @agent.tool
    async def echo(ctx: RunContext) -> str:
        runs["echo"] += 1
        return ctx.deps["text"] if ctx.deps else ctx.messages[0].parts[0].content

    return agent


async def spin(turns):
    for _ in range(turns):
        await asyncio.sleep(0)


@pytest.mark.parametrize("place", ["prompt", "deps", "history", "instructions"])
def test_runs_keep_their_histories_when_they_start_in_another_order(millpond_tasks, place):
    requests = []

    async def model(messages, info):
        requests.append(info.instructions or messages[0].parts[0].content)
        yield requests[-1]

    agent = agent_of(model, instructions=lambda ctx: ctx.deps and ctx.deps["text"])

    async def one(text):
        if place == "instructions":
            return await agent.run("go", instructions=text)
        if place == "history":
            history = [ModelRequest([UserPromptPart(text)]), ModelResponse([TextPart("yes")])]
            return await agent.run("go", message_history=history)
        return await (agent.run(text) if place == "prompt" else agent.run("go", deps={"text": text}))

    async def ask() -> str:
        if current().attempt == 1:
            await asyncio.gather(*map(one, "ab"))
            raise ConnectionError
        return "".join(result.output for result in await asyncio.gather(*map(one, "cba")))

    assert enqueue(ask, retries=1).result() == "cba"
    assert sorted(requests) == ["a", "b", "c"]


def test_a_changing_prompt_stops_the_job_and_repeats_no_tool(millpond_tasks):
    agent = echoing(runs := Counter())

    async def ask() -> list[str]:
        runs["passes"] += 1
        outputs = [(await agent.run(f"{text} at {runs['passes']}")).output for text in "ab"]
        await current().asleep("pause", 60)
        return outputs

    job = enqueue(ask)
    millpond_tasks.drain()
    millpond_tasks.advance(60)
    millpond_tasks.drain()
    assert (job.info().waits_for, runs) == ("release", {"passes": 2, "model": 4, "echo": 2})


@pytest.mark.parametrize(("deps", "state"), [(None, "done"), ({"text": "7"}, "done"), (object(), "retrying")])
def test_other_instructions_replay_a_run_unless_only_they_identify_it(millpond_tasks, deps, state):
    agent = echoing(runs := Counter())

    async def ask() -> None:
        runs["passes"] += 1
        await agent.run("go", deps=deps, instructions=f"Today is day {runs['passes']}.")
        await current().asleep("pause", 60)

    job = enqueue(ask)
    millpond_tasks.drain()
    millpond_tasks.advance(60)
    millpond_tasks.drain()
    assert (job.info().state, runs["echo"]) == (state, 1)


def test_indistinguishable_runs_fail_if_different_tasks_start_them(millpond_tasks):
    agent = agent_of(scripted(Counter(), ("unknown", "{}")))

    async def ask() -> None:
        await asyncio.gather(*(agent.run("go", deps=object()) for _ in range(2)))

    with pytest.raises(JobFailed, match="concurrent branches"):
        enqueue(ask).result()


@pytest.mark.filterwarnings("error")
def test_markers_do_not_count_towards_the_step_limit(millpond_tasks, monkeypatch):
    monkeypatch.setattr(passes, "STEPS_MAX", 7)
    agent = echoing(runs := Counter())

    async def ask() -> None:
        for _ in range(2):
            await agent.run("go")
        await current().asleep("pause", 60)
        runs["resumed"] += 1
        await agent.run("go")

    with pytest.raises(JobFailed, match="at most 7 steps"):
        enqueue(ask).result()
    assert runs == {"model": 4, "echo": 2, "resumed": 1}


async def one_at_a_time(work, items):
    semaphore = asyncio.Semaphore(1)

    async def limited(item):
        async with semaphore:
            return await work(item)

    results = await asyncio.gather(*map(limited, items), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("failing", ["load a", "draft load a"])
def test_a_run_after_a_retried_step_is_new(millpond_tasks, failing):
    done = []

    async def work(text):
        if text == failing and current().attempt == 1:
            raise ConnectionError
        done.append(text)
        return text

    async def model(messages, _info):
        yield await work(messages[0].parts[0].content)

    async def one(name):
        text = await current().astep(name, work, f"load {name}")
        for verb in ("draft", "refine"):
            text = (await agent_of(model).run(f"{verb} {text}")).output
        return text

    async def ask() -> list[str]:
        return await one_at_a_time(one, "ab")

    assert enqueue(ask, retries=1).result() == ["refine draft load a", "refine draft load b"]
    assert len(done) == 6


def test_all_failed_tools_of_a_run_are_retried(millpond_tasks):
    agent = agent_of(scripted(Counter(), ("read", "{}"), ("read", "{}")))

    @agent.tool
    async def read(ctx: RunContext) -> str:
        await spin(100)
        if ctx.prompt == "a" and current().attempt == 1:
            raise ConnectionError
        return ctx.prompt

    async def ask() -> list[str]:
        return [result.output for result in await one_at_a_time(agent.run, "ab")]

    assert enqueue(ask, retries=1).result() == ["a;a;", "b;b;"]


@pytest.mark.parametrize("sibling_fails", [False, True])
def test_cancelling_a_run_interrupts_its_tool(millpond_tasks, sibling_fails):
    agent = agent_of(scripted(runs := Counter(), ("hang", "{}"), ("sibling", "{}")))

    @agent.tool_plain
    async def hang() -> None:
        runs["started"] += 1
        await asyncio.sleep(5)
        runs["finished"] += 1

    @agent.tool_plain
    async def sibling() -> None:
        if sibling_fails:
            raise ConnectionError

    async def stop() -> None:
        while not runs["started"]:
            await spin(1)
        await spin(1000)

    async def ask() -> None:
        run = asyncio.create_task(agent.run("go"))
        await current().astep("stop", stop)
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)
        await current().asleep("pause", 60)

    enqueue(ask).result()
    assert runs == {"model": 1, "started": 1}


def test_no_tool_starts_beside_a_stored_call_that_has_become_invalid(millpond_tasks):
    runs = Counter()

    async def flaky() -> None:
        runs["flaky"] += 1
        await spin(500)
        raise ConnectionError

    async def ask() -> None:
        agent = agent_of(scripted(runs, ("pay", "{}"), ("flaky", "{}")), tools=[flaky])
        agent.tool_plain(name="pay")((lambda amount: amount) if runs else (lambda: 0))
        await agent.run("go")

    job = enqueue(ask, retries=[10])
    millpond_tasks.drain()
    millpond_tasks.advance(20)
    millpond_tasks.drain()
    assert runs["flaky"] == 1
    assert (job.info().waits_for, job.info().errors[-1].type) == ("release", "WorkflowStopped")


@pytest.mark.parametrize("place", ["prompt", "deps"])
def test_a_job_stops_at_a_run_that_is_added_before_a_stored_one(millpond_tasks, place):
    agent = echoing(runs := Counter())

    async def ask() -> None:
        for text in "ba" if runs else "a":
            await (agent.run(text) if place == "prompt" else agent.run("go", deps={"text": text}))
        await current().asleep("pause", 60)

    job = enqueue(ask)
    millpond_tasks.drain()
    millpond_tasks.advance(60)
    millpond_tasks.drain()
    assert job.info().waits_for == "release"
    assert runs["echo"] == 1


def test_a_replay_neither_runs_a_tool_nor_restores_what_it_has_changed(millpond_tasks):
    agent = agent_of(scripted(Counter(), ("add", '{"items": []}')))
    calls = []

    @agent.tool
    def add(ctx: RunContext, items: list[int]) -> None:
        calls.append(1)
        items.append(1)
        ctx.deps.append(7)

    async def ask() -> list[int]:
        cart = []
        await agent.run("go", deps=cart)
        await current().asleep("nap", 60)
        return cart

    assert (enqueue(ask).result(), calls) == ([], [1])


@pytest.mark.parametrize(("change", "padding"), [("rename", 0), ("rename", 200), ("no approval", 0)])
def test_a_run_that_skips_a_stored_call_stops_until_the_deploy_is_rolled_back(
    millpond_tasks, change, padding
):
    paid, is_deployed = [], False

    async def model(messages, info):
        if messages[-1].parts[0].part_kind != "tool-return":
            call_id = f"{len(messages)}{'x' * padding}"
            yield {0: DeltaToolCall(info.function_tools[0].name, "{}", tool_call_id=call_id)}
        elif current().attempt == 1 and change == "rename":
            raise ConnectionError
        else:
            yield "done"

    async def ask() -> str:
        agent = agent_of(model)
        name = "repay" if is_deployed and change == "rename" else "refund"
        needs_approval = change == "no approval" and not is_deployed
        agent.tool_plain(name=name, requires_approval=needs_approval)(lambda: paid.append(name))
        return (await agent.run("go")).output

    job = enqueue(ask, retries=[10])
    millpond_tasks.drain()
    before, is_deployed = list(paid), True
    if change == "no approval":
        job.signal(job.info().step, False)
    millpond_tasks.advance(20)
    millpond_tasks.drain()
    assert (job.info().waits_for, job.info().errors[-1].type) == ("release", "WorkflowStopped")
    is_deployed = False
    assert job.result() == "done"
    assert paid == before


def test_a_caught_rate_limit_is_caught_again_after_a_wait(millpond_tasks):
    async def model(_messages, _info):
        yield "so"
        raise ModelHTTPError.for_category(ModelRateLimitError, status_code=429, model_name="scripted")

    async def ask() -> int:
        try:
            await agent_of(model).run("go")
        except ModelRateLimitError as error:
            await current().asleep("pause", 60)
            return error.status_code

    assert enqueue(ask).result() == 429


@pytest.mark.parametrize("body", ["retries", "catches", "has another branch"])
def test_a_started_tool_is_stored_although_its_sibling_fails(millpond_tasks, body):
    runs = Counter()
    agent = agent_of(scripted(runs, ("mail", "{}"), ("look_up", "{}")))

    @agent.tool_plain
    async def mail() -> str:
        runs["mail"] += 1
        await spin(2000)
        return "sent"

    @agent.tool_plain
    async def look_up() -> str:
        runs["look_up"] += 1
        if runs["look_up"] == 1:
            raise ConnectionError
        return "found"

    async def other_branch():
        while not runs["look_up"]:
            await spin(1)
        await spin(500)
        await current().astep("meanwhile", spin, 1)

    async def ask() -> str:
        others = [other_branch()] if body == "has another branch" else []
        result, *_ = await asyncio.gather(agent.run("go"), *others, return_exceptions=body == "catches")
        await current().asleep("pause", 60)
        return "caught" if isinstance(result, ConnectionError) else result.output

    job = enqueue(ask, retries=1)
    assert job.result() == ("caught" if body == "catches" else "sent;found;")
    assert [step.state for step in job.info().steps if step.name.endswith(":mail")] == ["done"]
    assert runs["mail"] == 1


@pytest.mark.parametrize("cause", ["timeout", "cancel"])
async def test_a_hanging_tool_is_interrupted(tmp_path, cause):
    agent = agent_of(scripted(runs := Counter(), ("hang", "{}")))
    app = App("agents", directory=tmp_path)
    started, interrupted = asyncio.Event(), asyncio.Event()

    @agent.tool_plain
    async def hang() -> None:
        runs["hang"] += 1
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            interrupted.set()

    async def expire(timeout):
        await started.wait()
        timeout.reschedule(asyncio.get_running_loop().time() + (0.1 if cause == "timeout" else 600))

    @app.task
    async def ask() -> str:
        try:
            async with asyncio.timeout(None) as timeout:
                await asyncio.gather(expire(timeout), agent.run("go"))
        except TimeoutError:
            await current().asleep("pause", 0.3)
        return "late"

    try:
        async with app.running(), asyncio.timeout(30):
            job = await ask.aenqueue()
            await started.wait()
            await (job.acancel(force=True) if cause == "cancel" else job.aresult())
            await interrupted.wait()
    finally:
        app.close()
    assert runs["hang"] == 1


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_malformed_output_fails_immediately_and_names_the_step_to_retry(millpond_tasks, is_wrapped):
    responses, attempts = ['"many"', '"more"', "7"], []

    async def model(_messages, info):
        yield {0: DeltaToolCall(info.output_tools[0].name, f'{{"response": {responses.pop(0)}}}')}

    async def ask() -> int:
        attempts.append(current().attempt)
        try:
            return (await agent_of(model, output_type=int).run("go")).output
        except UnexpectedModelBehavior as error:
            if is_wrapped:
                raise LookupError("no number") from error
            raise

    job = enqueue(ask, retries=3)
    with pytest.raises(JobFailed, match=r"from_step='a: model\.request_stream #2'"):
        job.result()
    assert attempts == [1]
    job.retry(from_step="a: model.request_stream #2")
    assert job.result() == 7


def test_a_malformed_response_that_was_not_stored_is_retried(millpond_tasks):
    async def model(_messages, _info):
        if current().attempt == 1:
            raise UnexpectedModelBehavior("truncated")
        yield "whole"

    assert task_of(agent_of(model), retries=1).enqueue().result() == "whole"


def test_the_guide_passes_messages_to_a_child(millpond_tasks):
    [(_, fragment, _)] = blocks((ROOT / "docs/tasks/agents.md").read_text(), "py")
    app, archived = App("agents"), []

    @app.task
    def archive(messages: list[ModelMessage]) -> None:
        archived.append(len(messages))

    @app.task
    async def ask() -> None:
        names = globals() | {"agent": echoing(Counter()), "archive": archive, "question": "go"}
        await eval(compile(fragment, "agents.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)

    ask.enqueue().result()
    assert archived == [4]

"""A scripted model, and a task that runs an agent."""

from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from millpond.tasks import App


def scripted(runs, *calls):
    """Return a model that makes these calls side by side, and then answers with their results."""

    async def stream(messages, _info):
        runs["model"] += 1
        if len(messages) == 1:
            for at, (name, arguments) in enumerate(calls):
                yield {at: DeltaToolCall(name, arguments, tool_call_id=f"{at}\n" + "x" * 200)}
        else:
            for part in messages[-1].parts:
                yield f"{part.content};"

    return FunctionModel(stream_function=stream)


def task_of(agent, **options):
    @App("agents").task(name="ask", **options)
    async def ask(question: str = "go") -> str:
        return (await agent.run(question)).output

    return ask

"""A job that runs one agent on several documents. Its seed decides its shape, delays and faults."""

import asyncio
import json
import os
from contextvars import ContextVar
from pathlib import Path
from random import Random

from pydantic_ai import Agent, ModelHTTPError, ModelRateLimitError
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from millpond.pydantic_ai import MillpondDurability
from millpond.tasks import App, current

app = App("fan-out", timeout=60)
has_faults = ContextVar("has_faults")


def note(event, subject):
    with Path(os.environ["EVENTS"]).open("a") as file:
        file.write(json.dumps([current().id, event, subject, os.getpid()]) + "\n")


async def disturb(subject, share_of_429s):
    if has_faults.get():
        random = Random(f"{subject} {current().attempt}")
        await asyncio.sleep(random.random() / 10)
        if current().attempt <= 3 and random.random() < share_of_429s:
            note("429", subject)
            raise ModelHTTPError.for_category(ModelRateLimitError, status_code=429, model_name="scripted")


async def scripted(messages, _info):
    document = messages[0].parts[0].content
    await disturb(f"{document} request {len(messages)}", 0.15)
    if len(messages) == 1:
        pages = range(Random(document).randint(2, 3))
        yield {page: DeltaToolCall("read", json.dumps({"page": f"{document}.{page}"})) for page in pages}
    else:
        yield " ".join(part.content for part in messages[-1].parts)


agent = Agent(FunctionModel(stream_function=scripted), name="clerk", capabilities=[MillpondDurability()])


@agent.tool_plain
async def read(page: str) -> str:
    await disturb(page, 0.1)
    note("tool", page)
    await disturb(f"after {page}", 0)
    return page


@app.task(name="summarise", retries=[0.1] * 20)
async def summarise(seed: int, is_disturbed: bool) -> list[str]:
    async def one(document):
        if seed % 7 < 3:  # so each pass reaches the semaphore in another order
            await disturb(document, 0)
        async with semaphore:
            draft = (await agent.run(document)).output
            return draft + (await agent.run(f"refine {document}")).output if seed % 5 < 2 else draft

    semaphore = asyncio.Semaphore(1 + seed % 4)
    has_faults.set(is_disturbed)
    note("pass", seed)
    runs = [one(f"{seed}.{number}") for number in range(Random(seed).randint(2, 4))]
    if seed % 3:
        results = await asyncio.gather(*runs, return_exceptions=seed % 3 == 2)
        for result in results:
            if isinstance(result, BaseException):
                raise result
        return results
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(run) for run in runs]
    return [task.result() for task in tasks]


if __name__ == "__main__":
    app.run()

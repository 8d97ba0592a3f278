"""The tasks: `millpond tasks run assistant:app`."""

import model
from millpond.tasks import App, current

app = App("assistant")


@app.task(retries=[1, 5])
def answer(question: str) -> str:
    """Emit the model's answer while it is made, and return all of it."""
    words = []
    for word in model.words(question):
        current().emit(word)
        words.append(word)
    return "".join(words)


@app.bulk_task(size=64, wait=0.05, retries=[1])
def embed(texts: list[str]) -> list[list[float]]:
    """Callers enqueue one text, and get one vector."""
    return model.vectors(texts)

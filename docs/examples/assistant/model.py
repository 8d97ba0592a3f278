"""Two small models from Hugging Face, which run on a laptop. Put your own model, or its API, here."""

import functools
import threading
from collections.abc import Iterator
from typing import Any

import torch
import transformers

WRITER = "HuggingFaceTB/SmolLM2-135M-Instruct"
EMBEDDER = "sentence-transformers/all-MiniLM-L6-v2"

_loading = threading.Lock()  # transformers cannot load models in two threads at once


@functools.cache
def _load(name: str, kind: str) -> tuple[Any, Any]:
    with _loading:
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        return tokenizer, getattr(transformers, kind).from_pretrained(name, dtype=torch.float32)


def words(question: str) -> Iterator[str]:
    """Yield the answer to a question, piece by piece."""
    tokenizer, model = _load(WRITER, "AutoModelForCausalLM")
    chat = [{"role": "user", "content": question}]
    prompt = tokenizer.apply_chat_template(
        chat, add_generation_prompt=True, return_tensors="pt", return_dict=True
    )
    streamer = transformers.TextIteratorStreamer(
        tokenizer, skip_prompt=True, skip_special_tokens=True, timeout=60
    )
    options = {"streamer": streamer, "max_new_tokens": 200, "do_sample": True}
    threading.Thread(target=model.generate, kwargs={**prompt, **options}, daemon=True).start()
    yield from filter(None, streamer)


def vectors(texts: list[str]) -> list[list[float]]:
    """Return an embedding of each text, from one run of the model."""
    tokenizer, model = _load(EMBEDDER, "AutoModel")
    tokens = tokenizer(texts, padding=True, truncation=True, return_tensors="pt")
    with torch.inference_mode():
        states = model(**tokens).last_hidden_state
    sums = (states * tokens["attention_mask"].unsqueeze(-1)).sum(dim=1)
    rows: list[list[float]] = torch.nn.functional.normalize(sums).tolist()
    return rows

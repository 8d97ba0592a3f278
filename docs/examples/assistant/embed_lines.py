"""Store an embedding of each line of a file: `python embed_lines.py FILE`."""

import json
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

from assistant import embed

texts = [line for line in Path(sys.argv[1]).read_text(encoding="utf-8").splitlines() if line.strip()]
results = embed.enqueue_many([(text,) for text in texts], errors="collect").results(timeout=3600)

with closing(sqlite3.connect("vectors.db")) as database, database:
    database.execute("CREATE TABLE IF NOT EXISTS vectors (text TEXT PRIMARY KEY, vector TEXT)")
    stored = 0
    for text, result in zip(texts, results, strict=True):
        if isinstance(result, Exception):  # only this text has failed
            print(f"left out {text!r}: {result}")
        else:
            database.execute("REPLACE INTO vectors VALUES (?, ?)", (text, json.dumps(result)))
            stored += 1
print(f"stored {stored} of {len(texts)}")

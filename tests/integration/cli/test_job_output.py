"""`millpond tasks show --follow` prints what a job emits."""

from __future__ import annotations

from contextlib import closing

from millpond.tasks import App
from tests.integration.tasks.conftest import working
from tests.support.cli import DEADLINE_SECONDS, Cli
from tests.support.emitting import add_speaker

SHOP = """
from millpond.tasks import App, current

app = App("shop", directory="jobs")

@app.task(retries=0)
def speak() -> None:
    current().emit("last words")
    raise ValueError

speak.using(id="first").enqueue()
"""


def test_items_are_printed_as_they_come_as_harmless_text_and_then_the_job(cli: Cli, name):
    with closing(App(name, bootstrap=cli.bootstrap, timeout=60)) as app:
        speak = add_speaker(app)
        with working(app):
            job = speak.enqueue(["Once ", "\x1b[8mupon\n"], ["a dr", "aft"], ["a time", {"é": "\x9b"}, "end"])
            with cli.start("tasks", "show", name, job.id, "--follow") as process:
                try:
                    assert process.stdout.readline() == b"Once \\x1b[8mupon\n"
                finally:
                    job.signal("go")
                    out, error = process.communicate(timeout=DEADLINE_SECONDS)
        assert (process.returncode, error) == (0, b"")
        output, _, described = out.decode().partition("\n\n")
        mark = "--- restart: withdraws 2 of 4 items so far ---"
        assert output.splitlines() == ["a draft", mark, "a time", '{"é": "\\x9b"}', "end"]
        assert "state      done" in described
        *items, info = cli.json("tasks", "show", name, job.id, "--follow")
        assert [(each["value"], each["cursor"], each["is_restart"]) for each in items] == [
            (each.value, each.cursor, each.is_restart) for each in job.output()
        ]
        assert (info["id"], info["state"]) == (job.id, "done")
    assert "there is no job 'other'" in cli.refusal("tasks", "show", name, "other", "--follow")
    assert b"leave out --wait" in cli.run("tasks", "show", job.id, "--follow", "--wait", "1", status=2).stderr


def test_the_output_of_a_failed_job_in_a_directory_is_printed(cli: Cli, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    for words in (("run", "shop:app", "--burst"), ("show", "shop:app", "first", "--follow")):
        with cli.start("tasks", *words, directory=tmp_path) as process:
            out, error = process.communicate(timeout=DEADLINE_SECONDS)
        assert process.returncode == 0, error
    assert out.startswith(b"last words\n\nid         first\n")

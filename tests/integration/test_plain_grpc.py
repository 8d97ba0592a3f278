"""The plain gRPC example runs with the commands on its page. Its stubs shadow the SDK."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/internals/protocol/writing-a-client.md"


@pytest.mark.everyday
def test_generated_stubs_send_and_read_a_record(millpond_cluster, sync_client, tmp_path):
    commands, output = re.findall(r"(?s)```(?:sh|text)\n(.*?)```", PAGE.read_text(encoding="utf-8"))
    commands = commands.replace("127.0.0.1:7070", millpond_cluster.bootstrap)
    for folder in ("docs", "proto"):
        (tmp_path / folder).symlink_to(ROOT / folder)
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    sync_client.admin.create_topic("greetings")

    def run(script):
        shell = ["sh", "-ec", script]
        return subprocess.check_output(shell, cwd=tmp_path, env=environment, text=True, timeout=60)

    assert run(commands) == output
    assert run(commands.splitlines()[-1].replace("hello", "grüße")) == "offset 1: grüße\n"
    consume = f"millpond consume greetings --from beginning --no-follow -b {millpond_cluster.bootstrap}"
    assert run(consume).split() == ["hello", "grüße"]

"""The manual's Keycloak recipe, against a fresh Keycloak, which `make console` installs."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from playwright.sync_api import expect

from millpond._local.ports import free_ports
from tests.integration.console.looking import button
from tests.support.recipes import recipe
from tests.support.waiting import block_until

INSTALLED = os.environ.get("KEYCLOAK_HOME")
START_SECONDS = 300
APP = """
from millpond.tasks import App

app = App("shop")

@app.task
def double(number: int) -> int:
    return 2 * number
"""

pytestmark = [
    pytest.mark.skipif(not INSTALLED, reason="`make console` installs Keycloak"),
    pytest.mark.timeout(3 * START_SECONDS),
]


class Shell:
    """An administrator's shell, with Keycloak's programs on the path."""

    def __init__(self, directory, cluster):
        self.directory = directory
        shutil.copytree(INSTALLED, directory / "keycloak")
        self.environment = os.environ | {
            "PATH": f"{directory}/keycloak/bin:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "JAVA_TOOL_OPTIONS": f"-Duser.home={directory} -XX:TieredStopAtLevel=1",
            "MILLPOND_BOOTSTRAP": cluster.bootstrap,
            "MILLPOND_TOKEN": cluster.admin_token,
        }

    def run(self, script, **variables):
        return subprocess.check_output(
            ["bash", "-ec", script],
            cwd=self.directory,
            env=self.environment | variables,
            text=True,
            timeout=120,
        )

    @contextmanager
    def running(self, name, script, ready):
        """Run a script during the block, which starts once the output contains `ready`."""
        log = self.directory / f"{name}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                ["bash", "-ec", script],
                cwd=self.directory,
                env=self.environment,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            block_until(lambda: ready in log.read_text() or process.poll() is not None, seconds=START_SECONDS)
            assert process.poll() is None
            yield
        finally:
            print(log.read_text())
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@pytest.fixture
def shell(tmp_path, cluster, gateway, console, client):
    """A shell in which the whole recipe has run. Its worker is still running."""
    shell = Shell(tmp_path, cluster)
    (tmp_path / "shop.py").write_text(APP)
    port = str(free_ports(1)[0])
    console.other_origins.append(f"http://localhost:{port}")
    start = recipe("identity-providers.md", "start-dev").replace("8080", port)
    realm = recipe("identity-providers.md", "create realms").replace("8080", port)
    steps = [
        realm.replace("http://127.0.0.1:7075", f"http://{gateway.address}"),
        recipe("identity-providers.md", "issuer add corp"),
        recipe("identity-providers.md", "issuer add apps"),
        recipe("identity-providers.md", "renew()"),
        recipe("identity-providers.md", "shop:app"),
    ]
    with shell.running("keycloak", start, "Listening on"), shell.running("recipe", "".join(steps), "double"):
        yield shell
    for each in client.admin.list_issuers():
        client.admin.remove_issuer(each.name)


def sign_in(console):
    page = console.open("/groups", token="")
    button(page, "Sign in with corp").click()
    page.locator("#username").fill("ann")
    page.locator("#password").fill("change-me")
    page.locator("#kc-login").click()
    expect(page.get_by_role("banner")).to_contain_text("corp:ann@example.com")
    expect(page.get_by_role("heading", level=1)).to_have_text("Groups")
    return page


def test_the_recipe_admits_a_worker_a_person_and_her_command_line(shell, console, gateway, client):
    call = "python -c 'import shop; print(shop.double.enqueue(21).result(timeout=60))'"
    assert shell.run(call, MILLPOND_TOKEN="", MILLPOND_TOKEN_FILE="shop.jwt") == "42\n"

    console.expect_refusal(401)
    page = sign_in(console)
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    button(page, "Copy token for the command line").click()
    expect(page.get_by_text("Set MILLPOND_TOKEN")).to_be_visible()
    console.check("copy-token")
    me = shell.run("millpond whoami", MILLPOND_TOKEN=page.evaluate("navigator.clipboard.readText()"))
    assert {"corp:ann@example.com", "corp:group:/support", "topic:*"} <= set(me.split())

    # Another team adds a scope, which the realm publishes but the console's client may not request.
    shell.run("kcadm.sh create client-scopes -r acme -s name=groups -s protocol=openid-connect")
    url = client.admin.list_issuers()[0].url
    client.admin.add_issuer("corp", url, audience="millpond", name_claim="email", groups_claim="groups")
    assert "groups" in gateway.ok("GET", "/v1/sign-in")["providers"][0]["scopes"]
    sign_in(console)

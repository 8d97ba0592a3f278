"""A cluster that a release's `make up` created keeps its data, its secret and its security."""

import pytest

import millpond.sync
from tests.containers.project import BOOTSTRAP, SECONDS_MAX, checked_writes
from tests.support.history import RELEASED, SOURCES, extract_source
from tests.support.recipes import recipe
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(2 * SECONDS_MAX)

RELEASE = RELEASED[-1]
READ = "python -m millpond consume before --no-follow"
SECRET = "docker compose exec broker-1 sh -c 'sha256sum < $MILLPOND_CLUSTER__SECRET_FILE'"
SECURE_FILES = "docker-compose.yml:deploy/docker/secure.yml"


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "secured"])
def test_a_rolling_upgrade_keeps_everything(project, secure, tmp_path):
    project.check_out(RELEASE)
    project.run("make up SECURE=1" if secure else "make up")
    credentials = _sign_in(project) if secure else {}
    project.run("millpond topic create before; echo kept | millpond produce before")
    secret = project.run(SECRET)

    project.check_out()
    with millpond.sync.connect(BOOTSTRAP, **credentials) as client, checked_writes(client):
        files = SECURE_FILES if secure else "docker-compose.yml"
        project.run(
            recipe("upgrades.md", "docker compose build").replace("break", "exit"), COMPOSE_FILE=files
        )
    assert project.run(SECRET) == secret
    if secure:
        _forget_security(project)
    project.run("make up SECURE=1" if secure else "make up")

    extract_source(RELEASE, tmp_path / "released")
    assert project.run(READ, PYTHONPATH=str(tmp_path / "released" / SOURCES[0])) == "kept\n"
    assert project.run(f"docker compose exec -e MILLPOND_TOKEN=$MILLPOND_TOKEN gateway {READ}") == "kept\n"


def _sign_in(project):
    token = project.run("docker compose exec broker-1 cat admin-token").strip()
    ca = str(project.directory / "deploy/docker/secrets/certs/ca.crt")
    project.environment |= {"MILLPOND_TOKEN": token, "MILLPOND_CA": ca}
    return {"token": token, "ca": ca}


def _forget_security(project):
    containers = project.run("docker compose ps -q")
    assert "make up SECURE=1" in project.run("make up", status=2)
    assert project.run("docker compose ps -q") == containers
    project.run("docker compose up -d")
    for broker in 1, 2, 3:
        block_until(lambda number=broker: "SECURE=1" in project.run(f"docker compose logs broker-{number}"))
    assert "(healthy)" not in project.run("docker compose ps broker-1 broker-2 broker-3")

"""A task in a module that no worker imports at its start."""

from tests.integration.databases.shop.tasks import task


@task
def hidden():
    return "found"

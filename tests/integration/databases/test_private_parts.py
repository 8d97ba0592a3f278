"""A safety check raises if a library has dropped a private attribute that it needs."""

import pytest
from asgiref.sync import AsyncToSync, async_to_sync
from django.db import connection, transaction
from sqlalchemy.orm import Session

from millpond.errors import InvalidConfig
from millpond.tasks import _databases
from tests.integration.databases import project  # noqa: F401 - it configures Django
from tests.integration.databases.shop.tasks import note

pytestmark = pytest.mark.usefixtures("database", "millpond_tasks")


class WithoutCurrent:
    """Stands for the `executors` of an asgiref that keeps its current executor under another name."""

    def __setattr__(self, name, value):
        vars(self)[f"renamed_{name}"] = value


def test_an_enqueue_raises_if_asgiref_does_not_tell_which_thread_waits(monkeypatch):
    _databases._check_asgiref.cache_clear()
    monkeypatch.setattr(AsyncToSync, "executors", WithoutCurrent())
    with pytest.raises(InvalidConfig, match="install an earlier asgiref"):
        async_to_sync(note.aenqueue)("ann")


def test_an_enqueue_raises_if_django_does_not_tell_the_transactions_of_test_cases(monkeypatch):
    with transaction.atomic(), monkeypatch.context() as patch:
        patch.delattr(connection.atomic_blocks[-1], "_from_testcase")
        with pytest.raises(InvalidConfig, match="install an earlier Django"):
            note.enqueue("ann")


def test_the_check_of_a_step_raises_if_sqlalchemy_does_not_tell_the_blocks_of_a_session(monkeypatch):
    monkeypatch.delattr(Session, "_trans_context_manager")
    with Session() as session, pytest.raises(InvalidConfig, match="install an earlier SQLAlchemy"):
        _databases.open_transaction(lambda: [session])

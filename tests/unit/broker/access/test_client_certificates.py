"""Clients' certificates are announced before they expire, until they are replaced."""

import time

import pytest

from millpond._local.certificates import Authority
from millpond_broker.access import client_certificates
from millpond_broker.access.client_certificates import REPLACED_SECONDS, ClientCertificates

DAY = 86_400


class Clock:
    def __init__(self):
        self.seconds = time.time() + 600

    def now_ms(self):
        return int(self.seconds * 1000)

    def monotonic(self):
        return self.seconds


@pytest.fixture
def issue(tmp_path):
    return lambda name, days: Authority(tmp_path).client(name, days).certificate.read_bytes()


def test_they_are_announced_in_one_line_until_no_machine_has_the_old_ones(issue, caplog):
    known = ClientCertificates(clock := Clock())
    old = issue("shop", 365)
    known.note("shop", old)
    known.note("mail", issue("mail", 370))
    clock.seconds += 334 * DAY
    assert known.describe_expiring() == ""
    clock.seconds += 11 * DAY
    assert known.describe_expiring() == "2 client certificates expire soon, the first within 20 days"
    known.note("shop", issue("shop", 730))
    known.note("shop", old)
    assert known.describe_expiring().startswith("2 ")
    clock.seconds += REPLACED_SECONDS + 1
    assert known.describe_expiring() == "a client certificate expires within 25 days"
    assert len(caplog.records) == 2
    clock.seconds += 25 * DAY
    assert known.describe_expiring() == ""


def test_beyond_the_limit_the_longest_unused_is_forgotten(issue, monkeypatch):
    monkeypatch.setattr(client_certificates, "KNOWN_MAX", 2)
    known = ClientCertificates(clock := Clock())
    first = issue("a", 102)
    for name, pem in (("a", first), ("b", issue("b", 101)), ("a", first), ("c", issue("c", 103))):
        known.note(name, pem)
    clock.seconds += 100 * DAY
    assert known.describe_expiring() == "2 client certificates expire soon, the first within 2 days"


def test_one_that_cannot_be_read_fails_no_call():
    known = ClientCertificates(Clock())
    known.note("odd", b"no certificate")
    assert known.describe_expiring() == ""

"""Addresses of brokers as people write them are read rightly, or refused with the right way to write them."""

from __future__ import annotations

import pytest

from millpond._core.addresses import addresses_of
from millpond.wire.errors import InvalidConfig


@pytest.mark.parametrize(
    ("text", "addresses"),
    [
        ("a:1", ("a:1",)),
        ("a:1, b:2,a:1", ("a:1", "b:2")),
        ("a", ("a:7070",)),
        ("127.0.0.1,", ("127.0.0.1:7070",)),
        ("bücher.test:1", ("xn--bcher-kva.test:1",)),
        ("[::1]:7071", ("[::1]:7071",)),
        ("[::1]", ("[::1]:7070",)),
        ("::1", ("[::1]:7070",)),
        ("fe80::a1:20ff", ("[fe80::a1:20ff]:7070",)),
        ("Broker-1:1", ("Broker-1:1",)),
        ("http://a:1", ("a:1",)),
        ("millpond://a:1/,b", ("a:1", "b:7070")),
        ("TCP://[::1]:5", ("[::1]:5",)),
    ],
)
def test_addresses_are_parsed_with_or_without_port_scheme_and_brackets(
    text: str, addresses: tuple[str, ...]
) -> None:
    assert addresses_of(text) == addresses


@pytest.mark.parametrize(
    "text",
    [
        *(
            "",
            ",",
            "a:",
            ":1",
            "a:b",
            "a:0",
            "a:65536",
            "a:1:x",
            "a b:1",
            "a/b:1",
            "a..b:1",
            "[a]:1",
            "[::1]7070",
            "fe80:0:0:0:0:0:0:1:7071",
        ),
        *("[::1", "a:" + "9" * 5000, "http://a:1/path", "http://u:p@a:1", "a:٣"),
    ],
)
def test_an_invalid_address_is_named_in_the_error(text: str) -> None:
    with pytest.raises(InvalidConfig, match=r"bootstrap: .*address .*write host:port|as in \[::1\]:7070"):
        addresses_of(text)


def test_an_ipv6_address_that_may_end_with_a_port_is_asked_for_its_brackets() -> None:
    with pytest.raises(InvalidConfig, match=r"brackets.*: \[::1\]:7070, or \[::1:7070\]:7070"):
        addresses_of("::1:7070")


def test_a_scheme_that_promises_encryption_is_refused() -> None:
    with pytest.raises(InvalidConfig, match="https://, which is not supported; write host:port"):
        addresses_of("https://a:1")


def test_an_address_with_a_token_in_it_is_refused_without_repeating_the_secret() -> None:
    for address in ("mpt_3f9a_{}@b1:7070", "http://b1:7070/?token=mpt_3f9a_{}"):
        with pytest.raises(InvalidConfig) as caught:
            addresses_of(address.format("0123456789abcdef" * 3))
        assert "0123456789abcdef" not in str(caught.value)
        assert "mpt_3f9a_" in str(caught.value)

"""A broker accepts the JWTs of its issuers, and nothing else (rule A1)."""

import time
import uuid

import grpc
import jwt
import pytest

import millpond
from millpond._transport.connection import authorization
from millpond.errors import Forbidden, InvalidRequest, MillpondError, Unauthenticated
from millpond.gateways import ProviderSignIn
from millpond.v1 import access_pb2
from millpond_broker.access import jwts, providers
from millpond_broker.core.access import issuers
from millpond_broker.core.metadata import issuers as handlers
from millpond_broker.metadata.command_codec import decode_snapshot, encode_snapshot
from tests.integration.security.secured import secured
from tests.support.provider import Provider, challenge_of

ANN = {"email": "ann@example.com", "email_verified": True, "groups": ["support", "choir"]}


@pytest.fixture
def provider():
    with Provider() as made:
        made.person = ANN
        yield made


@pytest.fixture
async def corp(tmp_path, provider):
    async with secured(tmp_path) as made:
        admin = made.admin.admin
        await admin.add_issuer(
            "corp", provider.url, audience="millpond", name_claim="email", groups_claim="groups"
        )
        await admin.add_rule("role:support", "administer", "topic:*")
        await admin.add_members("role:support", "corp:group:support")
        yield made


async def identify(corp, token):
    """The broker's answer, or the text of its refusal. The SDK would refuse some tokens by itself."""
    call = corp.channel.unary_unary("/millpond.v1.AccessService/Identify")
    try:
        answer = await call(b"", metadata=[("authorization", f"Bearer {token}")])
    except grpc.aio.AioRpcError as error:
        return f"{error.code().name}: {error.details()}"
    return access_pb2.IdentifyResponse.FromString(answer)


@pytest.mark.everyday
async def test_a_token_with_500_groups_has_their_rights_and_is_checked_once(corp, provider):
    groups = ["support", *(str(uuid.UUID(int=number)) for number in range(499))]
    async with millpond.connect(
        corp.served.address, token=provider.token(**ANN | {"groups": groups})
    ) as client:
        await client.admin.create_topic("tickets")
        for _ in range(100):
            me = await client.admin.identify()
    assert (me.name, me.roles, len(me.groups)) == ("corp:ann@example.com", ("support",), 500)
    assert corp.served.broker.identity.jwts.signatures_checked == 1


@pytest.mark.everyday
async def test_each_wrong_token_is_refused_with_its_reason(corp, provider):
    def token(**changes):
        return provider.token(**ANN | changes)

    forged = token(groups=["admins"]).rpartition(".")[0] + "." + token().rpartition(".")[2]
    refused = [
        (token(aud="other"), "not for the audience 'millpond'"),
        (token(aud=None, client_id="millpond"), "not for the audience 'millpond' (claim 'aud' is missing"),
        (token(iss=provider.url + "/"), "is not in `millpond issuer list`"),
        (jwt.encode(provider.claims(**ANN), None, "none"), "not signed with an asymmetric algorithm"),
        (jwt.encode(provider.claims(**ANN), "k" * 32, "HS256"), "not signed with an asymmetric algorithm"),
        (forged, "not signed by any key"),
        (token(lifetime=-1), "has expired"),
        (token(exp=None), "has no expiry"),
        (token(exp=float("inf")), "has no expiry"),
        (token(nbf=time.time() + 120), "not yet valid"),
        (token(email_verified=False), "not verified"),
        (token(email_verified=None), "not verified"),
        (token(email=None), "no name in its claim 'email'"),
        (token(email="group:support"), "not a valid name"),
        (token(padding="x" * 25_000), "more than 32768 bytes"),
    ]
    for text, reason in refused:
        answer = await identify(corp, text)
        assert answer.startswith("UNAUTHENTICATED")
        assert reason in answer


async def test_signing_in_gives_no_rights(corp, provider):
    await corp.admin.admin.add_rule("*", "administer", "cluster")
    me = await identify(corp, provider.token(email="admin", email_verified=True))
    assert (me.name, list(me.rights)) == ("corp:admin", [])
    assert not (await corp.admin.admin.test_access("corp:admin", "read", "topic:x")).allowed


async def test_a_group_puts_its_members_into_one_tenant(corp, provider):
    admin = corp.admin.admin
    await admin.add_members("tenant:acme", "corp:group:support")
    async with millpond.connect(corp.served.address, token=provider.token(**ANN)) as client:
        await client.admin.create_topic("tickets")
        await admin.describe_topic("acme.tickets")
        await admin.add_members("tenant:other", "corp:group:choir")
        with pytest.raises(Forbidden):
            await client.admin.create_topic("more")
    with pytest.raises(InvalidRequest, match="a group has no quota"):
        await admin.set_quota("corp:group:support", connections=1)


async def test_leaving_a_tenants_group_opens_no_tenant(corp, provider):
    admin = corp.admin.admin
    await admin.add_members("tenant:acme", "corp:group:acme")
    for topic in "acme.secret", "acme.shared", "plain.news":
        await admin.create_topic(topic, partitions=1)
    await admin.add_rule("role:support", "view", "topic:acme.sh*")
    async with millpond.connect(corp.served.address, token=provider.token(**ANN)) as client:
        await client.admin.delete_topic("plain.news")
        await client.admin.describe_topic("acme.shared")
        with pytest.raises(Forbidden):
            await client.admin.delete_topic("acme.secret")


async def test_each_audience_of_a_provider_is_an_issuer_and_claims_can_be_nested(corp, provider):
    await corp.admin.admin.add_issuer("apps", provider.url, audience="api", groups_claim="realm.roles")
    me = await identify(corp, provider.token("shop", aud=["account", "api"], realm={"roles": ["a b"]}))
    assert (me.name, list(me.groups)) == ("apps:shop", ["apps:group:a b"])


@pytest.mark.parametrize("repository", ["acme/shop", "acme@123/shop@456"])
async def test_a_github_subject_admits_one_branch_and_has_no_wildcards(corp, provider, repository):
    admin = corp.admin.admin
    await admin.add_issuer("ci", provider.url, audience="deploy")
    main, other = (f"repo:{repository}:ref:refs/heads/{branch}" for branch in ("main", "other"))
    await admin.add_rule(f"ci:{main}", "write", "topic:orders")
    await admin.add_rule(f"ci:repo:{repository}:*", "read", "topic:orders")
    me = await identify(corp, provider.token(main, aud="deploy"))
    assert (me.name, [each.operation for each in me.rights]) == (f"ci:{main}", ["write"])
    assert not (await identify(corp, provider.token(other, aud="deploy"))).rights


@pytest.mark.parametrize(
    ("claim", "value", "group"),
    [
        ("hd", "example.com", "example.com"),
        ("cognito:groups", ["support"], "support"),
        ("https://example.com/groups", ["support"], "support"),
    ],
)
async def test_the_groups_claims_of_other_providers_are_read(corp, provider, claim, value, group):
    await corp.admin.admin.add_issuer(
        "apps", provider.url, audience="api", name_claim="oid", groups_claim=claim
    )
    me = await identify(corp, provider.token(aud="api", oid="1f0e", **{claim: value}))
    assert (me.name, list(me.groups)) == ("apps:1f0e", [f"apps:group:{group}"])


async def test_only_so_many_tokens_are_remembered(corp, provider, monkeypatch):
    first, second = (provider.token(**ANN, jti=jti) for jti in "ab")
    monkeypatch.setattr(jwts, "CACHED_BYTES_MAX", len(first) + 100)
    for token in first, second, second, first:
        await identify(corp, token)
    assert corp.served.broker.identity.jwts.signatures_checked == 3


async def test_a_wrong_issuer_is_refused_when_it_is_added(corp, provider, monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)

    async def refused(reason, **changes):
        with pytest.raises(InvalidRequest, match=reason):
            await corp.admin.admin.add_issuer(
                **{"name": "new", "url": provider.url, "audience": "a"} | changes
            )

    await refused("no issuer can be named", name="role")
    await refused("no issuer can be named", name="tenant")
    await refused("characters a-z", name="a:b")
    await refused("give --replace", name="corp")
    await refused("needs an audience", audience="")
    await refused("already has this provider", audience="millpond")
    await refused("begins with https", url="http://login.invalid")
    await refused("calls itself", url=provider.url + "/")
    await refused("certificates in PEM", ca="ca.crt")
    await refused("not in a pod", url="", kubernetes=True)
    monkeypatch.setattr(providers, "KEYS_BYTES_MAX", 10)
    await refused("keys have more than")
    monkeypatch.setattr(providers, "ANSWER_BYTES_MAX", 10)
    await refused("too large")
    monkeypatch.setattr(issuers, "ISSUERS_MAX", 1)
    await refused("can have 1 issuers")


async def sign_in(corp, provider, **changes):
    code = provider.approve({"code_challenge": challenge_of("v"), "redirect_uri": "r", "nonce": "n"})
    sent = {"code": code, "verifier": "v", "redirect_uri": "r", "nonce": "n"} | changes
    return await ProviderSignIn(corp.served.address, "test", None).redeem_code("corp", **sent)


async def test_a_session_has_the_rights_of_its_groups_until_its_issuer_goes(corp, provider):
    session = await sign_in(corp, provider)
    token = provider.token(**ANN)
    assert [list((await identify(corp, each)).roles) for each in (session, token)] == [["support"]] * 2
    image = corp.served.broker.metadata()
    assert decode_snapshot(encode_snapshot(image)) == image
    await corp.admin.admin.remove_issuer("corp")
    assert "revoked" in await identify(corp, session)
    assert "issuer list" in await identify(corp, token)


async def test_a_session_takes_the_verifier_the_nonce_and_some_right(corp, provider):
    with pytest.raises(Unauthenticated, match="invalid_grant"):
        await sign_in(corp, provider, verifier="other")
    with pytest.raises(Unauthenticated, match="another sign-in"):
        await sign_in(corp, provider, nonce="other")
    provider.person = ANN | {"groups": ["choir"]}
    with pytest.raises(Unauthenticated, match=r"has no rights here.*corp:group:choir"):
        await sign_in(corp, provider)


async def test_sessions_are_bounded_and_signing_out_ends_no_other_token(corp, provider, monkeypatch):
    monkeypatch.setattr(handlers, "SESSIONS_OF_PERSON_MAX", 2)
    monkeypatch.setattr(handlers, "SESSIONS_MAX", 4)
    for name in "abbbcd":
        provider.person = ANN | {"email": name}
        last = await sign_in(corp, provider)
    for token in last, corp.tokens["admin"]:
        await ProviderSignIn(corp.served.address, "test", None).sign_out(token)
    assert [it.name for it in await corp.admin.admin.list_tokens()] == ["admin", "corp:b", "corp:b", "corp:c"]


async def test_client_id_replaces_a_missing_audience_only_while_the_option_is_set(corp, provider):
    admin = corp.admin.admin
    await admin.add_issuer("apps", provider.url, audience="shop", match_client_id=True)
    token = provider.token("shop", aud=None, client_id="shop")
    assert (await identify(corp, token)).name == "apps:shop"
    for audience, client_id in (
        (None, "other"),
        (None, "millpond"),
        (None, None),
        ("other", "shop"),
        ([], "shop"),
    ):
        assert "not for the audience" in await identify(
            corp, provider.token(aud=audience, client_id=client_id)
        )
    image = corp.served.broker.metadata()
    assert decode_snapshot(encode_snapshot(image)) == image
    await admin.add_issuer("apps", provider.url, audience="shop", replace=True)
    assert "'aud' is missing" in await identify(corp, token)
    # The previous release must be able to read the snapshot while no issuer has the option.
    images = image, corp.served.broker.metadata()
    assert [b"match_client_id" in encode_snapshot(each) for each in images] == [True, False]


async def test_each_kind_of_console_rejection_is_logged_once(corp, provider, caplog):
    for person, verifier in 2 * [({}, "other"), ({"groups": ["choir"]}, "v"), ({"aud": "other"}, "v")]:
        provider.person = ANN | person
        with pytest.raises(Unauthenticated):
            await sign_in(corp, provider, verifier=verifier)
    logged = [str(vars(it)) for it in caplog.records if "caller_refused" in it.getMessage()]
    for line, reason in zip(
        logged, ("invalid_grant", "corp:group:choir", "not for the audience"), strict=True
    ):
        assert reason in line


async def test_a_subject_that_matches_nobody_is_stored_with_a_warning(corp, provider, caplog):
    admin = corp.admin.admin
    await admin.add_issuer("apps", provider.url, audience="api")
    await admin.create_token("bot@example.com")
    for subject in "*", "role:new", "later", "bot@example.com", "apps:shop", "corp:b@c", "corp:group:/a":
        await admin.add_rule(subject, "view", "cluster")
    assert "matches no" not in caplog.text
    for subject, reason in {
        "corp:*": "no wildcards",
        "corp:*@example.com": "no wildcards",
        "group:support": "no issuer 'group'",
        "apps:group:support": "no groups claim",
        "corp:support": "corp:group:NAME",
        "ann@example.com": "did you mean corp:ann@example.com",
    }.items():
        caplog.clear()
        await admin.add_rule(subject, "view", "cluster")
        await admin.add_members("role:new", subject)
        assert caplog.text.count(reason) == 2
        assert reason in (await admin.test_access(subject, "view", "cluster")).warning
    assert not (await identify(corp, provider.token(**ANN | {"groups": []}))).rights


async def test_an_accepted_client_waits_for_a_late_token_and_a_new_client_does_not(
    corp, provider, tmp_path, caplog, monkeypatch
):
    monkeypatch.setattr(authorization, "READ_SECONDS", 0)
    monkeypatch.setattr(authorization, "OUTDATED_SECONDS", 0)
    file = tmp_path / "ann.jwt"
    file.write_text(provider.token(**ANN))
    async with millpond.connect(corp.served.address, token_file=file) as client:
        for flaw in {"lifetime": -3600}, {"aud": "account"}:
            file.write_text(provider.token(**ANN | flaw))
            with pytest.raises(Unauthenticated):
                await millpond.connect(corp.served.address, token_file=file)
            with pytest.raises(MillpondError, match="waiting for a new token") as raised:
                await client.admin.identify(timeout=0.5)
            assert raised.value.retriable
        assert caplog.messages.count(f"the token has expired; waiting for a new token in {file}") == 1
        file.write_text(provider.token(**ANN))
        assert (await client.admin.identify()).name == "corp:ann@example.com"

"""The manual's recipe for an issuer, with a provider whose certificate is from a private authority."""

import asyncio
import os
import shlex
import ssl

import millpond.sync
from millpond.gateways import provider_sign_in
from millpond.testing import LocalCluster
from tests.support.cli import run_command
from tests.support.provider import Provider
from tests.support.recipes import recipe


def test_the_recipe_gives_a_group_its_role(tmp_path):
    run_command(["cert", "--broker", "login,127.0.0.1", "--directory", str(tmp_path)], os.environ)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "login.crt", tmp_path / "login.key")
    with Provider(tls) as provider, LocalCluster(config={"security.required": True}) as cluster:
        environment = {
            **os.environ,
            "MILLPOND_BOOTSTRAP": cluster.bootstrap,
            "MILLPOND_TOKEN": cluster.admin_token,
        }

        def run(line):
            return run_command(shlex.split(line)[1:], environment)

        text = recipe("sign-in.md", "issuer add corp").replace("https://login.example.com", provider.url)
        add, *others = text.splitlines()
        assert b"name its authority with --provider-ca" in run(add).stderr
        for line in f"{add} --provider-ca {tmp_path}/ca.crt", *others:
            done = run(line)
            assert done.returncode == 0, done.stderr
        assert provider.url.encode() in done.stdout
        token = provider.token(email="ann@example.com", email_verified=True, groups=["support"])
        with millpond.sync.connect(cluster.bootstrap, token=token) as client:
            assert ("view", "topic:*") in client.admin.identify().rights
        (tmp_path / "shop.jwt").write_text(provider.token("shop", aud="millpond-api"))
        text = recipe("sign-in.md", "issuer add apps").replace("shop.jwt", f"{tmp_path}/shop.jwt")
        text = text.replace("https://login.example.com", f"{provider.url} --provider-ca {tmp_path}/ca.crt")
        *_, whoami = map(run, text.splitlines())
        assert whoami.stdout.split()[2:] == b"name apps:shop right write topic:orders".split()
        (tmp_path / "shop.jwt").write_text(provider.token("shop", aud="account"))
        rejected = run(text.splitlines()[-1])
        assert rejected.returncode != 0
        assert f'iss="{provider.url}", aud="account", sub="shop"'.encode() in rejected.stderr
        (tmp_path / "shop.jwt").write_text(provider.token("shop", aud="millpond-api", lifetime=-1))
        expired = run(text.splitlines()[-1] + " --timeout 1").stderr
        assert [each in expired for each in (b'sub="shop"', b"has expired", b"voters")] == [True, True, False]
        offered = asyncio.run(provider_sign_in(cluster.bootstrap).list_providers())
        assert [it.name for it in offered if it.authorization_endpoint] == ["corp"]
        assert run("millpond issuer remove corp").stdout == b"removed corp\n"

"""The fixture `millpond_tenant` gives each test fresh topics and groups under the same names."""

import subprocess
import sys

import pytest

import millpond.sync

SEND = "import millpond.sync\nwith millpond.sync.connect() as c, c.producer() as p: p.send('orders', b'two')"


@pytest.mark.parametrize("_run", [1, 2])
def test_fixed_names_mean_fresh_topics_and_groups(millpond_tenant, _run):
    with millpond_tenant.sync_client(token=millpond_tenant.admin_token) as administrator:
        assert administrator.admin.list_topics() == []
    with millpond.sync.connect() as client, client.producer() as producer:
        assert (client.admin.list_topics(), client.admin.list_groups()) == ([], [])
        client.admin.create_topic("orders", partitions=1)
        producer.send("orders", b"one")
    subprocess.run([sys.executable, "-c", SEND], check=True, timeout=60)
    assert millpond_tenant.leader("orders") == 0
    with millpond_tenant.sync_client() as client, client.consumer("orders", group="g", stop="end") as orders:
        assert [record.value for record in orders] == [b"one", b"two"]

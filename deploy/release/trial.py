"""Runs where only the wheel is installed: passes a record through a broker, and prints what the broker lists.

The output is that of `millpond cluster brokers -o json`.
"""

import subprocess
import sys

from millpond.testing import LocalCluster

with LocalCluster(brokers=1) as cluster, cluster.sync_client(timeout=60.0) as client:
    client.admin.create_topic("trial", partitions=1)
    with client.producer() as producer:
        producer.send("trial", b"a record")
    with client.consumer("trial", stop="end") as consumer:
        assert [record.value for record in consumer] == [b"a record"]
    command = ["cluster", "brokers", "-b", cluster.bootstrap, "-o", "json"]
    subprocess.run([sys.executable, "-m", "millpond", *command], check=True)

"""Writes a broker's configuration file with its rack: a label of the node on which its pod runs.

Kubernetes tells a pod the name of its node, but not the labels, so an init container asks the API.

    rack.py NODE LABEL CREDENTIALS_DIRECTORY FILE
"""

from __future__ import annotations

import http.client
import json
import os
import ssl
import sys
from contextlib import closing
from pathlib import Path

TIMEOUT_SECONDS = 10.0


def labels_of(node: str, credentials: Path) -> dict[str, str]:
    """Return the labels of a node. Raises OSError."""
    context = ssl.SSLContext(
        ssl.PROTOCOL_TLS_CLIENT
    )  # the default context refuses some clusters' authorities
    context.load_verify_locations(credentials / "ca.crt")
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    headers = {"Authorization": f"Bearer {(credentials / 'token').read_text().strip()}"}
    with closing(http.client.HTTPSConnection(host, port, timeout=TIMEOUT_SECONDS, context=context)) as api:
        api.request("GET", f"/api/v1/nodes/{node}", headers=headers)
        answer = api.getresponse()
        if answer.status != http.client.OK:
            raise OSError(f"Kubernetes answers {answer.status} {answer.reason}")
        return dict(json.load(answer)["metadata"].get("labels", {}))


def main(node: str, label: str, credentials: str, file: str) -> str | None:
    """Write the file, or return why that is not possible."""
    if Path(file).exists() and Path(file).read_text():  # the node has restarted, maybe while the API is away
        return None
    try:
        rack = labels_of(node, Path(credentials)).get(label)
    except OSError as error:
        return f"the labels of node {node} cannot be read: {error}"
    if not rack:
        return f"node {node} has no label {label}, which broker.rack names"
    Path(file).write_text(f"[broker]\nrack = {json.dumps(rack)}\n")
    return None


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

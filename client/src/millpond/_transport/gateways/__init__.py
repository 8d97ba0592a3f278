"""Transport for gateways, which write and read batches that their clients have already encoded."""

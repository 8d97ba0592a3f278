"""The Kafka gateway: clients of Kafka, unmodified, use a cluster's topics, groups and transactions.

Clients see each gateway as a Kafka broker (`peers`), and never see the cluster's real brokers. A client's
bytes pass `framing` and reach its `connection`. That decodes each request with `protocol/`, finds the handler
in the table `apis`, and calls it with a `calls.KafkaCall`. The handlers are in `handlers/`, `groups/` and
`transactions/`.
"""

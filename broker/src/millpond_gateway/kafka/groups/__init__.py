"""Consumer groups of Kafka's clients.

Kafka has two group protocols. In a *classic* group, one of the members assigns the partitions (`handlers`,
`group`, `machine`). In a *served* group, which is KIP-848, the cluster assigns them (`served_handlers`,
`served_groups`, `served`). `all_groups` holds both kinds, and `offsets` and `admin` serve both.

Kafka's clients take part in the brokers' groups through *delegates*. A delegate is an ordinary member of such
a group, which holds partitions and commits offsets on behalf of clients. A classic group has one delegate,
and a served group has one for each member.
"""

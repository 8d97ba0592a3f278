"""Transport for gateways, which act for clients of other protocols. `millpond.gateways` is its public face.

- `reading` and `writing` pass on batches as those clients have encoded them.
- `consumer` is a group member that holds partitions for them, and `epochs` detects lost records.
- `transactions` and `producer` run their transactions.
- `logins` asks who they are, and what they may do.
"""

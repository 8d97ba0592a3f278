"""The calls behind `client.admin`: they build requests, pick a broker, retry, and convert the answers.

Each function takes a `Connection`, and most take a `Deadline`. The public methods are in `millpond.admin`.

The *view* is the connection's copy of the cluster's metadata, which has a version. After a change,
`connection.newer_than(response.version - 1, …)` waits until the view includes that change.
"""

"""The client's decisions, without input or output: no clock, randomness, task or socket is used here.

`cluster_view` is the cluster's metadata, `retry` has backoff and deadlines, `serdes` serializers,
`timestamps` the conversion of times, `addresses` the parsing of bootstrap addresses, and `as_dict` the JSON
form of data classes. `producer` and `consumer` have packages of their own.
"""

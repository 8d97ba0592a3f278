"""Describes a cluster's set-up as one YAML file, for `millpond export` and `millpond apply`.

The set-up consists of topics, queues, queue defaults, members, rules and quotas. "The file" in this package
is that YAML file.

`state` fetches the cluster's metadata, from which `exporting` writes the file. `reading` parses the file.
`planning` compares the file with the metadata, and tries each step on a copy of the metadata with the
brokers' own code, so that it finds their refusals before anything is changed.
"""

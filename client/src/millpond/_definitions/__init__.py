"""A cluster's set-up as one file, for `millpond export` and `millpond apply`.

`reading` parses the file, and `state` fetches the cluster's metadata. `exporting` writes the file from them.
`planning` compares the two, and tries each step on a copy of the metadata, with the brokers' own code.
"""

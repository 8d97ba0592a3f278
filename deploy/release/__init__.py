"""Makes and checks all that a release consists of, and publishes nothing: `make release`.

`__main__` has the order, and `parts` makes each part. docs/internals/releasing.md says what comes after it.
"""

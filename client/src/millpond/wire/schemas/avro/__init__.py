"""An implementation of Avro that follows its specification, for brokers and clients alike.

The existing libraries for Python are not strict enough: they accept -1 as the index of an enum, fail at times
after the year 9999, and put no limit on the work that a few bytes can cause.

`schema` parses schemas, `reading` and `writing` handle binary values, and `resolution` matches a writer's
schema with a reader's. `json_form` converts values to plain JSON, and `from_json_schema` derives a schema for
a model.
"""

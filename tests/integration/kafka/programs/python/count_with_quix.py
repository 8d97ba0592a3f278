"""Counts by key in a store of Quix Streams. Arguments: ADDRESS GROUP INPUT OUTPUT GUARANTEE."""

import sys

from quixstreams import Application


def count(value, state):
    state.set("count", total := state.get("count", 0) + 1)
    return f"{value} {total}"


address, group, source, target, guarantee = sys.argv[1:6]
app = Application(address, consumer_group=group, auto_offset_reset="earliest", processing_guarantee=guarantee)
records = app.dataframe(app.topic(source, value_deserializer="str"))
records.apply(count, stateful=True).to_topic(app.topic(target, value_serializer="str"))
app.run()

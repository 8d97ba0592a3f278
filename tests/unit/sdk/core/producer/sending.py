"""Sends records, and lets some brokers acknowledge them."""

from millpond.wire.records.record import NO_HEADERS


def send(world, value, key=None, partition=None):
    batch, _ = world.topic.add(value, key, NO_HEADERS, partition, None)
    world.end_tick()
    return batch


def run(world, seconds=0.0, reached=(2,)):
    """After that time, these brokers take and acknowledge whatever there is for them."""
    world.now += seconds
    world.look()
    for number, wire in world.wires.items():
        while wire.broker in reached and (world.write(number) or wire.out):
            world.serve(wire)
            for partition in range(wire.broker - 1, len(world.logs), 2):
                world.commit(partition)
            world.sender.answered(wire.session, list(wire.back), world.now)
            wire.back.clear()
    world.check()

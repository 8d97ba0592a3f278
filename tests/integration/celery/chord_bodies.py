"""Takes the bodies of chords that were sent."""


def bodies(app):
    """Take the chords' bodies that were sent, and return the argument of each."""
    with app.connection() as connection:
        messages = iter(lambda: connection.default_channel.basic_get("celery", no_ack=True), None)
        return [each.payload[0][0] for each in messages]

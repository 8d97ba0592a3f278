"""A poll returns what is ready, which can be one message of many."""

WAIT_SECONDS = 30


def taken(worker, count: int) -> list:
    """So many messages."""
    found = []
    while len(found) < count:
        more = worker.poll(count - len(found), timeout=WAIT_SECONDS)
        assert more, "there are no more"
        found += more
    return found

"""Where the records from before a time end (rule 36)."""

from random import Random

import pytest

from millpond_broker.storage import time_order
from tests.support.builders.storage import EPOCH, batch, disk, opened, per_segment, sync


def end_of_earlier(log, timestamp):
    while not isinstance(found := log.end_of_earlier(timestamp, log.log_end), int):
        found.run()
        assert found.adopt()
    return found


@pytest.mark.parametrize("lateness_ms", [0, 15, 500])
@pytest.mark.parametrize("seed", range(5))
def test_no_earlier_record_follows_the_end_and_an_ordered_log_ends_exactly(seed, lateness_ms, monkeypatch):
    monkeypatch.setattr(time_order, "STEP_BYTES", 300)
    random, stamps, batch_ends = Random(seed), [], [0]
    with opened(disk(), per_segment(8, 20)) as log:
        for _ in range(60):
            if random.random() < 0.1:
                del batch_ends[max(1, len(batch_ends) - 3) :], stamps[batch_ends[-1] :]
                log.truncate(batch_ends[-1])
            times = [
                1000 + 10 * (len(stamps) + index) - random.choice([0, 0, 0, random.randint(0, lateness_ms)])
                for index in range(random.randint(1, 3))
            ]
            log.append([batch(*[b"v"] * len(times), timestamp=times)], EPOCH)
            sync(log)
            stamps += times
            batch_ends.append(len(stamps))
            wanted = random.randint(min(stamps) - 20, max(stamps) + 20)
            exact = max((offset + 1 for offset, stamp in enumerate(stamps) if stamp < wanted), default=0)
            assert exact <= end_of_earlier(log, wanted) <= exact + 2 * lateness_ms // 10

"""Scheduled messages in a world of faults, and with planted bugs, which the judge has to name."""

from __future__ import annotations

from collections import deque
from random import Random

import pytest

from millpond_broker.core.schedules import due_index
from millpond_broker.core.schedules import machine as machines
from millpond_broker.core.schedules.due_index import DueIndex, Entry, Pending
from millpond_broker.core.schedules.machine import ScheduleMachine
from tests.property.schedule_world import Violation, run
from tests.support.seeds import seeds

SEEDS = seeds(40, in_search=400)
SEEDS_MAX = 400


@pytest.mark.search
def test_each_message_is_produced_once_or_cancelled_and_never_early():
    """Rules S1, S2 and H7."""
    worlds = [run(seed) for seed in SEEDS]
    assert sum(world.loads for world in worlds) > 5 * len(SEEDS)
    assert sum(world.trims for world in worlds) > 5 * len(SEEDS)
    assert sum(len(world.produced) for world in worlds) > 30 * len(SEEDS)


def test_an_open_batch_whose_first_records_were_trimmed_away_is_produced_after_a_load():
    run(1798347991240)


def test_the_due_index_does_what_a_sorted_list_does(monkeypatch):
    """Rule S2."""
    monkeypatch.setattr(due_index, "LEAF_MAX", 8)
    for seed in range(20):
        random, index, naive = Random(seed), DueIndex(), {}
        for number in range(400):
            if random.random() < 0.6:
                when = random.randint(0, 50)
                index.add(when, number, number)
                naive[when, number] = number
            elif naive:
                when, old = random.choice(list(naive))
                if random.random() < 0.5:
                    assert index.pop(when, old) == naive.pop((when, old))
                else:  # also further than four bytes can tell
                    naive[when, old] = old + random.choice((1, 1 << 33))
                    assert index.move(when, old, naive[when, old])
            if random.random() < 0.1:
                before, count = random.randint(0, 50), random.randint(1, 20)
                part = index.take(count, before)
                taken = [] if part is None else [part.entry(at) for at in range(len(part.whens))]
                assert taken == [Entry(*key, naive[key]) for key in sorted(naive)[: len(taken)]]
                assert all(entry.when < before for entry in taken)
                assert taken or not any(when < before for when, _ in naive)
                if part is not None and random.random() < 0.5:
                    index.put(part)
                else:
                    for entry in taken:
                        del naive[entry[:2]]
            if random.random() < 0.1 and naive:
                keys = sorted(naive)[: random.randint(1, 20)]
                assert index.pop_head([*keys, (99, 0)]) is None
                assert index.pop_head(keys) == [naive.pop(key) for key in keys]
            assert index.head(1000) == [Entry(*key, naive[key]) for key in sorted(naive)]
            assert len(index) == len(naive)


def test_a_million_messages_take_little_memory():
    """Rule S2."""
    random, index, count = Random(1), DueIndex(), 100_000
    for number in range(count):
        index.add(random.getrandbits(60), number, number)
    for when, number, _ in index.head(count):
        index.move(when, number, number + count)  # what the log was trimmed of takes more
    assert index.size_bytes < 20 * 1.1 * count


# --- planted bugs --------------------------------------------------------------------------------------

_rewrite, _mark_due = ScheduleMachine._decide_rewrite, Pending.mark_due


def copies_are_new_messages(data, _number):
    return data


def batches_are_written_again_without_their_event(self, request):
    """Rule H7."""
    decision = _rewrite(self, request)
    events = [event for event in decision.events if not isinstance(event, machines.e.Opened)]
    return decision._replace(events=events)


def what_is_being_produced_is_not_written_again(self, request):
    return _rewrite(self, request._replace(batches={}))


def the_same_id_does_not_replace(self, name, named):
    self._names[named.number] = name
    self._named[name] = named


def messages_are_due_a_little_early(self, now_ms, count):
    return _mark_due(self, now_ms + 20, count)


def the_offset_stays_after_a_copy(self, when, number, _offset):
    return self.find(when, number) is not None


BUGS = [
    (machines, "with_number", copies_are_new_messages, "pending|lost"),
    (ScheduleMachine, "_decide_rewrite", batches_are_written_again_without_their_event, "pending"),
    (ScheduleMachine, "_decide_rewrite", what_is_being_produced_is_not_written_again, "lost"),
    (ScheduleMachine, "_bind_id", the_same_id_does_not_replace, "pending"),
    (Pending, "mark_due", messages_are_due_a_little_early, "early"),
    (Pending, "move", the_offset_stays_after_a_copy, "not at|lost"),
]


@pytest.mark.parametrize(
    ("owner", "name", "instead", "named"), BUGS, ids=lambda part: getattr(part, "__name__", "")
)
@pytest.mark.planted
def test_a_planted_bug_is_found_by_name(owner, name, instead, named, monkeypatch, *, begin_search):
    monkeypatch.setattr(owner, name, instead)
    if name == "_decide_rewrite":
        monkeypatch.setitem(ScheduleMachine._deciders, machines.Rewrite, instead)
    begin_search((owner, name))
    with pytest.raises(Violation, match=named):
        deque(map(run, range(SEEDS_MAX)), maxlen=0)

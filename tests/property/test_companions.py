"""Whole simulated brokers leave no companion of a deleted topic behind (rule Q8)."""

import pytest

from millpond.errors import UnknownTopic
from millpond_broker.core.cluster.companions import new_companion
from tests.sim.cluster.script import play


def test_a_companion_that_the_deletion_of_its_topic_overtakes_is_not_created():
    async def story(world, client):
        await client.admin.create_topic("jobs", partitions=1)
        owner = world.image.topics[world.image.topic_ids["jobs"]]
        late = new_companion(world.image, owner, "jobs.dlq", bytes(16))
        await client.admin.delete_topic("jobs")
        with pytest.raises(UnknownTopic):
            await world.hosts[1].broker.change(late)
        assert "jobs.dlq" not in world.image.topic_ids

    play(story)

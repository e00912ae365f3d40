"""Two connectors that publish the same collections cause no loss or duplicates."""

import random

import pytest
from tests.support.soak import SOAK


@pytest.mark.sample
@pytest.mark.parametrize(("seed", "rounds"), [(1, 4), pytest.param(2, 100, marks=SOAK)])
def test_stale_writers_cannot_append(deploy, seed, rounds):
    """Two connectors publish the same collections, and are frozen in turn.

    Fencing rejects the outdated batches of the one that wakes up, so each event is stored once.
    """
    rng = random.Random(seed)
    deployment = deploy()
    connectors = (deployment.start_ready(), deployment.start_ready())
    with deployment.writer(seed=seed, pause_s=0.001) as writer:
        for nap in range(rounds):
            sleeper, other = connectors[nap % 2], connectors[1 - nap % 2]
            other.run_for(rng.uniform(0.1, 0.5))
            sleeper.pause()
            other.wait_for_more()
            other.run_for(rng.uniform(0.2, 1.5))
            sleeper.resume()
            sleeper.wait_for_more(count="events_captured")
    deployment.finish(writer.events)
    for connector in connectors:
        assert connector.log("publish.recovered") or connector.log("lane.failed")

"""Mutation tests: the simulator or a scripted scenario detects each deliberate Raft bug."""

import pytest
from tests.raft.mutants import MUTANTS
from tests.raft.scripts import SCRIPTS
from tests.raft.simulator import Simulation
from tests.raft.test_schedules import SCHEDULES

_FOUND_BY_SCRIPT = {
    "campaigns out of turn": "two_successors",
    "changes members before its term is committed": "two_changes_of_one_configuration",
    "commits old terms": "figure_8",
    "forgets the candidate that it ignored": "reported_one_after_the_other",
    "forgets the leader in a crash": "cut_off_follower_and_a_restart",
    "ignores no candidate": "cut_off_follower",
    "keeps the lease of a leader that is gone": "two_successors",
    "sends who has no vote what is not committed": "learner_that_some_count_as_a_voter",
    "takes any report for one of its leader": "end_of_a_follower",
}


def _install(name, monkeypatch):
    mutant = MUTANTS[name]
    monkeypatch.setattr(mutant.owner, mutant.attribute, mutant.replacement)


def _fails(seed, profile):
    try:
        Simulation(seed, profile).run()
    except (AssertionError, ValueError):
        return True
    return False


@pytest.mark.parametrize("name", sorted(MUTANTS.keys() - _FOUND_BY_SCRIPT.keys()))
def test_random_simulations_detect_a_deliberate_raft_bug(name, monkeypatch):
    """With a bug such as voting twice patched in, the randomized Raft simulation must fail.

    At least one of the seeds that the suite normally runs has to expose the bug.
    """
    _install(name, monkeypatch)
    assert any(_fails(seed, MUTANTS[name].profile) for seed in range(SCHEDULES))


@pytest.mark.parametrize("name", sorted(_FOUND_BY_SCRIPT))
def test_a_scripted_scenario_detects_a_deliberate_raft_bug(name, monkeypatch):
    """Random simulations rarely trigger some bugs, so each of those has a dedicated scenario."""
    _install(name, monkeypatch)
    with pytest.raises(AssertionError):
        SCRIPTS[_FOUND_BY_SCRIPT[name]]()


@pytest.mark.parametrize("name", sorted(SCRIPTS))
def test_the_unmodified_raft_implementation_passes_every_scripted_scenario(name):
    """The scenarios that detect deliberate bugs must not fail when no bug is patched in."""
    SCRIPTS[name]()

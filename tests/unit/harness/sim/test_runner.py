"""The command that runs every simulation."""

import shlex
from collections import Counter

import pytest

from tests.sim.__main__ import SIMULATIONS, main
from tests.sim.bodies import command as bodies
from tests.sim.runner import COMMAND, Report


def test_without_a_name_it_lists_the_simulations(capsys):
    assert main([]) == 0
    assert set(SIMULATIONS) <= set(capsys.readouterr().out.split())


def test_an_unknown_name_fails():
    assert main(["mixd", "--seed", "1"]) == 2


@pytest.mark.parametrize("name", SIMULATIONS)
def test_each_simulation_takes_a_seed(name, capsys):
    with pytest.raises(SystemExit, match="0"):
        main([name, "--help"])
    assert "--seed SEED" in capsys.readouterr().out


def test_a_seed_that_fails_prints_the_command_that_runs_it_again(monkeypatch, capsys):
    runs = []

    def report_of(seed, **kinds):
        runs.append((seed, kinds))
        return Report(seed, ("a promise", "what was seen"), Counter())

    monkeypatch.setattr(bodies, "report_of", report_of)
    assert main(["bodies", "--seeds", "1", "--wild", "--first", "7"]) == 1
    (line,) = (line for line in capsys.readouterr().out.splitlines() if COMMAND in line)

    assert main(shlex.split(line.partition(COMMAND)[2])) == 1
    options = {
        "hides_private": False,
        "has_free_threads": False,
        "is_calm": False,
        "has_new_calls": True,
        "has_sends": False,
    }
    assert runs == [(7, options)] * 2

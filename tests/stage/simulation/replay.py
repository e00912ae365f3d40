"""Play the random sequence of a seed on a simulated cluster, and print what happens.

python -m tests.stage.simulation.replay SEED [--shorten]
"""

import os
import sys

import click
from tests.stage.replaying import print_note, shorten_failure
from tests.stage.simulation.player import play
from tests.stage.simulation.steps import generate


@click.command()
@click.argument("seeds", type=int, nargs=-1, required=True)
@click.option("--shorten", is_flag=True, help="Leave out the steps that don't matter.")
@click.option("--quiet", is_flag=True, help="Print only the violated invariants.")
def main(seeds, *, shorten, quiet):
    """Play the sequences of SEEDS. Exits with 1 if one of them violates an invariant."""
    failed = [seed for seed in seeds if _replay(seed, shorten=shorten, quiet=quiet)]
    sys.exit(1 if failed else 0)


def _replay(seed, *, shorten, quiet):
    setup, steps = generate(seed)
    click.echo(f"seed {seed}: {setup}")
    if shorten:
        steps = shorten_failure(steps, lambda some: play(setup, some))
    violations = play(setup, steps) if quiet else play(setup, steps, note=print_note)
    for violation in violations:
        click.secho(f"seed {seed} fails: {violation}", fg="red")
    if shorten and violations:
        click.echo(f"for _SEQUENCES in test_sequences.py: {setup, steps}")
    return violations


if __name__ == "__main__":
    # The service iterates over sets, whose order depends on a seed that Python draws at its start.
    if os.environ.get("PYTHONHASHSEED") != "0":
        command = [sys.executable, *sys.orig_argv[1:]]
        os.execve(sys.executable, command, os.environ | {"PYTHONHASHSEED": "0"})  # noqa: S606
    main()

"""Play one sequence again, and print what happens.

python -m tests.stage.operator.replay SEED [--kind KIND] [--shorten]

The order of the service's tasks depends on PYTHONHASHSEED. If a failure doesn't recur, try a few
values of that variable, and keep the one that fails.
"""

import click
from tests.stage.operator.player import play
from tests.stage.operator.steps import GENERATORS
from tests.stage.replaying import print_note, shorten_failure


@click.command()
@click.argument("seed", type=int)
@click.option("--shorten", "is_short", is_flag=True, help="Leave out the steps that don't matter.")
@click.option("--kind", type=click.Choice([*GENERATORS]), default="commands", show_default=True)
def main(seed, *, is_short, kind):
    """Play the sequence of SEED with a trace."""
    steps = GENERATORS[kind](seed)
    if is_short:
        steps = shorten_failure(steps, play)
    for broken in play(steps, note=print_note):
        click.secho(broken, fg="red")


if __name__ == "__main__":
    main()

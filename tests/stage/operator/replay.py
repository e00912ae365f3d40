"""Play one sequence again, and print what happens.

python -m tests.stage.operator.replay SEED [--kind KIND] [--shorten]
"""

import re
from dataclasses import replace

import click
import trio
from tests.stage.operator.player import play
from tests.stage.operator.steps import GENERATORS

_PLAIN = {"first": 0, "count": 1, "document": None, "documents_per_s": None}
"""The values that say least."""


def kind_of(broken):
    """Return what is broken without its numbers and names, which may change on the way."""
    return re.sub(r"\d+", "N", re.sub(r"\b(users|test)\b", "C", broken))


def shorten(steps, fails):
    """Leave out steps, and simplify the others, for as long as `fails` returns true."""
    steps = list(steps)
    length = len(steps)
    while length:
        begin = 0
        while begin < len(steps):
            rest = steps[:begin] + steps[begin + length :]
            if fails(rest):
                steps = rest
            else:
                begin += length
        length //= 2
    for index, step in enumerate(steps):
        for name, value in _PLAIN.items():
            if getattr(step, name, value) != value:
                changed = replace(steps[index], **{name: value})
                if fails(others := [*steps[:index], changed, *steps[index + 1 :]]):
                    steps = others
    return steps


def _print(what):
    if isinstance(what, dict):
        what = "".join(f"  {name}={value}" for name, value in what.items() if name != "log_level")
    click.echo(f"{trio.current_time():9.3f}  {what}")


@click.command()
@click.argument("seed", type=int)
@click.option("--shorten", "is_short", is_flag=True, help="Leave out the steps that don't matter.")
@click.option("--kind", type=click.Choice([*GENERATORS]), default="commands", show_default=True)
def main(seed, *, is_short, kind):
    """Play the sequence of SEED with a trace."""
    steps = GENERATORS[kind](seed)
    if is_short:
        kinds = {kind_of(it) for it in play(steps)}
        steps = shorten(steps, lambda some: kinds & {kind_of(it) for it in play(some)})
    for broken in play(steps, note=_print):
        click.secho(broken, fg="red")


if __name__ == "__main__":
    main()

"""Shorten a failing sequence of steps, and print its trace."""

import re
from dataclasses import replace

import click
import trio

_PLAIN = {"first": 0, "count": 1, "document": None, "documents_per_s": None}
"""The simplest value of each field of a step."""


def shorten_failure(steps, play):
    """Return fewer steps with the same kind of failure; `play` returns a sequence's failures."""
    kinds = {_kind_of(it) for it in play(steps)}
    if not kinds:
        return steps
    return _shorten(steps, lambda some: kinds & {_kind_of(it) for it in play(some)})


def _kind_of(broken):
    """Return a failure message without its numbers and names, which shortening may change."""
    return re.sub(r"\d+", "N", re.sub(r"\b(users|test)\b", "C", broken))


def _shorten(steps, fails):
    """Leave out steps, and simplify the others, for as long as `fails` returns true."""
    steps = list(steps)
    length = len(steps)
    while length:
        click.echo(f"shortening {len(steps)} steps by {length} at a time", err=True)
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


def print_note(what):
    """Print a step or a log event with the virtual time."""
    if isinstance(what, dict):
        what = "".join(f"  {name}={value}" for name, value in what.items() if name != "log_level")
    click.echo(f"{trio.current_time():9.3f}  {what}")

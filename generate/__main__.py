"""Runs the generators, and writes the files that are out of date."""

import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import click

from generate import client_types, client_vectors, helm_chart, manual
from generate.monitoring import files as monitoring
from generate.programs import GeneratorError, put_on_path

GENERATORS: Mapping[str, Callable[[], Mapping[Path, str]]] = {
    "manual": manual.files,
    "chart": helm_chart.files,
    "monitoring": monitoring.files,
    "vectors": client_vectors.files,
    "types": client_types.files,
}


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(GENERATORS)))
def main(names: Sequence[str]) -> None:
    """Regenerate every file that is derived from the code, or only those of the named generators.

    If a generator fails, the others still run, and the exit code is 1.
    """
    put_on_path()
    has_failed = False
    for name in names or GENERATORS:
        try:
            files = GENERATORS[name]()
        except GeneratorError as error:
            click.echo(f"{name}: {error}", err=True)
            has_failed = True
        else:
            changed = _write_changed(files)
            click.echo(f"{name}: " + (f"wrote {', '.join(changed)}" if changed else "up to date"))
    if has_failed:
        sys.exit(1)


def _write_changed(files: Mapping[Path, str]) -> Sequence[str]:
    """Write the files whose text differs, and return their names."""
    changed = []
    for path, text in files.items():
        if not path.exists() or path.read_text() != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
            changed.append(path.name)
    return changed


if __name__ == "__main__":
    main()

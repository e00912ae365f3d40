"""The options of `mnc dead-letters` reach its subcommands."""

import pytest
from click.testing import CliRunner

from mnc.commands.cli import dead_letters as commands
from mnc.commands.cli.entry_point import main


@pytest.mark.parametrize(
    "arguments", ["--collection users discard --all", "discard --all --collection users"]
)
def test_the_collection_option_works_before_and_after_the_discard_subcommand(
    arguments, monkeypatch
):
    """If `--collection` were ignored, `discard --all` would affect every collection."""
    discarded = []

    async def discard(settings, sequences, collection, timeout_s):
        discarded.append(collection)
        return 1

    monkeypatch.setattr(commands, "_discard", discard)
    monkeypatch.setattr(commands, "command_settings", lambda load: None)
    result = CliRunner().invoke(main, ["dead-letters", *arguments.split()])
    assert (result.exit_code, discarded) == (0, ["users"])

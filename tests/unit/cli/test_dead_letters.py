"""The options of `mnc dead-letters` reach its subcommands."""

import pytest
from click.testing import CliRunner

from mnc.cli import dead_letters as commands


@pytest.mark.parametrize(
    "arguments", ["--collection users discard --all", "discard --all --collection users"]
)
def test_a_collection_limits_what_is_discarded_wherever_it_is_named(arguments, monkeypatch):
    """Otherwise the command would remove the dead letters of every collection."""
    discarded = []

    async def discard(settings, sequences, collection, timeout_s):
        discarded.append(collection)
        return 1

    monkeypatch.setattr(commands, "_discard", discard)
    monkeypatch.setattr(commands, "command_settings", lambda load: None)
    result = CliRunner().invoke(commands.dead_letters, arguments.split())
    assert (result.exit_code, discarded) == (0, ["users"])

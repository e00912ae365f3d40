"""The Postgres sink has the same workarounds for nats-py as the connector."""

from generate.sink_copies import files


def test_the_sinks_copy_is_up_to_date():
    for path, text in files().items():
        assert path.read_text() == text, "run `python -m generate sink`"

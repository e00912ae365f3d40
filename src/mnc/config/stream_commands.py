"""Spell the commands that work on one stream, such as `mnc dead-letters`, for a remedy.

These commands use NATS_STREAM_NAME. If a `[[collections]]` section has a stream of its own, a
suggested command must therefore set that variable, or it would look at another stream, where the
same sequence number is another message.
"""

from mnc.config.settings import Settings
from mnc.support.quoting import shell_word


def sections_name_streams(settings: Settings) -> bool:
    """Return whether a section names a stream.

    `Settings.streams` can't tell: it has only one name in a command for a section's stream.
    """
    return any("nats_stream_name" in section.model_fields_set for section in settings.collections)


def mnc_for_stream(settings: Settings, stream: str) -> str:
    """Return the words that begin a command for `stream`: `mnc` or `NATS_STREAM_NAME=audit mnc`."""
    if sections_name_streams(settings):
        return f"NATS_STREAM_NAME={shell_word(stream)} mnc"
    return "mnc"

"""The retention settings: how ages are written, and which values each stream gets."""

import pytest

from mnc.config import Retention, load_settings, settings_in_force
from mnc.errors import ConfigError

_REQUIRED = {"MONGO_URI": "mongodb://db/shop", "MONGO_WATCH_COLLECTIONS": "*"}
_DAY_S = 86400


def _with_file(tmp_path, text):
    (tmp_path / "mnc.toml").write_text(text)
    return load_settings({**_REQUIRED, "MNC_CONFIG": str(tmp_path / "mnc.toml")})


@pytest.mark.parametrize(
    ("text", "age_s", "shown"),
    [
        ("7d", 7 * _DAY_S, "7d"),
        ("168h0m0s", 7 * _DAY_S, "7d"),
        ("2 Weeks", 14 * _DAY_S, "14d"),
        ("36H", 36 * 3600, "1d12h"),
        ("1h 30min", 5400, "1h30m"),
        ("90s", 90, "1m30s"),
        ("0", 0, "0"),
    ],
)
def test_the_max_age_setting_accepts_durations_with_units(text, age_s, shown):
    """The format that Go and the `nats` CLI print, such as `168h0m0s`, is accepted too."""
    environ = {**_REQUIRED, "NATS_STREAM_MAX_AGE": text}
    assert load_settings(environ).retention_of("cs") == Retention(max_age_s=age_s)
    values = {it.name: it.value for it in settings_in_force(environ)}
    assert values["NATS_STREAM_MAX_AGE"] == shown


@pytest.mark.parametrize("text", ["7", "6M", "3mo", "500ms", "1.5d", "-1d", "d", "101y"])
def test_an_ambiguous_or_invalid_max_age_is_rejected(text):
    """`6M` could mean minutes or months, and guessing too short an age would delete events."""
    with pytest.raises(ConfigError, match=r"NATS_STREAM_MAX_AGE.*such as 7d"):
        load_settings({**_REQUIRED, "NATS_STREAM_MAX_AGE": text})


@pytest.mark.parametrize("text", ["1KiB", "9EiB", "-1"])
def test_a_stream_size_limit_that_is_out_of_range_is_rejected(text):
    """A tiny stream couldn't hold one batch, and JetStream couldn't parse a huge number."""
    with pytest.raises(ConfigError, match="NATS_STREAM_MAX_BYTES"):
        load_settings({**_REQUIRED, "NATS_STREAM_MAX_BYTES": text})


def test_a_collections_section_can_set_the_retention_of_its_stream(tmp_path):
    """The values apply to the whole stream. Unset values are inherited from the top level."""
    settings = _with_file(
        tmp_path,
        """
        nats_stream_max_age = "7d"
        nats_stream_replicas = 3
        [[collections]]
        match = "logins"
        nats_stream_name = "audit"
        [[collections]]
        match = "payments"
        nats_stream_name = "audit"
        nats_stream_max_age = "0"
        nats_stream_max_bytes = "1GiB"
        """,
    )
    assert settings.retention_of("cs") == Retention(max_age_s=7 * _DAY_S, replicas=3)
    assert settings.retention_of("audit") == Retention(max_age_s=0, max_bytes=2**30, replicas=3)


@pytest.mark.parametrize("stream", ["", 'nats_stream_name = "logs"'])
def test_conflicting_retention_settings_for_one_stream_are_rejected(tmp_path, stream):
    """A short max age for one collection would also delete the events of the other collections."""
    text = f"""
        [[collections]]
        match = "logins"
        nats_stream_name = "logs"
        nats_stream_max_age = "7d"
        [[collections]]
        match = "clicks"
        nats_stream_max_age = "1h"
        {stream}
        """
    with pytest.raises(ConfigError, match=r"clicks.*nats_stream_max_age.*its own nats_stream_name"):
        _with_file(tmp_path, text)

"""The settings of `mnc up`: the user's choice of what is published, on the embedded servers.

The environment and a team's TOML file may also describe production servers, their logins and their
sizes. So only the settings that are listed here are taken from them.
"""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from mnc.commands.embedded.demo import SAMPLES
from mnc.config import CollectionSettings, Settings, load_safe_settings
from mnc.config.credentials import mongo_database
from mnc.config.load import CONFIG, only_settings, read_file

DATABASE: Final = "mnc"

_OF_BOTH: Final = {
    *CollectionSettings.model_fields,
    *("mongo_mask_key", "http_admin_token", "http_show_documents"),
}
_OF_ENVIRONMENT: Final = _OF_BOTH - {"nats_stream_name"}
_SIZES: Final = {"nats_stream_replicas", "nats_stream_max_bytes"}
_OF_FILE: Final = _OF_BOTH - _SIZES | {
    *("collections", "mongo_database", "mongo_watch_collections"),
    *("mongo_resume_tokens_collection", "nats_notices"),
}


class UpSettings:
    """Collects the settings before the servers have addresses. Raises ConfigError."""

    def __init__(
        self,
        *,
        file: Path | None,
        database: str | None,
        collections: Sequence[str],
        defaults: Mapping[str, str],
    ) -> None:
        """`database` and `collections` take precedence over the file, unless they are empty."""
        source = {CONFIG: str(file or "")}
        written = read_file(os.environ | source)
        self._of_file = {it: _without_sizes(written[it]) for it in written.keys() & _OF_FILE}
        named_database = database or _database_in(written)
        self.database = named_database or DATABASE
        if not collections and "mongo_watch_collections" not in written:
            collections = tuple(SAMPLES)
        self._environ = {
            **only_settings(os.environ),
            **defaults,
            **{it: os.environ[it] for it in map(str.upper, _OF_ENVIRONMENT) if it in os.environ},
            **source,
            "MONGO_DATABASE": self.database,
            "MONGO_WATCH_COLLECTIONS": ",".join(f"{self.database}.{it}" for it in collections),
            "RAFT_CLUSTER_SIZE": "1",
            "HTTP_HOST": "127.0.0.1",
            "CHECKPOINT_INTERVAL_S": "0",  # `mnc wait` reads the checkpoints
        }
        others = map(
            str.upper, sorted(Settings.model_fields.keys() - _OF_ENVIRONMENT - {"http_port"})
        )
        self.ignored = [
            *filter(os.environ.get, (*others, CONFIG)),
            *sorted(written.keys() - _OF_FILE),
        ]
        """The variables and the file's keys that have no effect."""
        self.warnings = list[str]()
        if file and not named_database:
            self.warnings.append(
                f"{file} names no database, so the default database is {DATABASE}; "
                "set mongo_database in that file, or pass --database"
            )

    def load(
        self, mongo_uri: str = "mongodb://127.0.0.1", nats_url: str = "", http_port: int = 0
    ) -> Settings:
        """Return the settings for these addresses. Without any, this only validates them."""
        servers = {"MONGO_URI": mongo_uri, "NATS_SERVER_URL": nats_url, "HTTP_PORT": str(http_port)}
        return load_safe_settings(self._environ | servers, file=self._of_file)


def _database_in(written: Mapping[str, object]) -> str:
    if database := written.get("mongo_database"):
        return str(database)
    with suppress(ValueError):
        return mongo_database(str(written.get("mongo_uri", "")))
    return ""


def _without_sizes(value: object) -> object:
    """Remove the sizes from a list of sections."""
    if not isinstance(value, list):
        return value
    return [
        {key: it[key] for key in it if key not in _SIZES} if isinstance(it, dict) else it
        for it in value
    ]

"""The settings of mnc: their declarations, loading and validation.

`settings.py`, `collection.py` and `nats.py` declare the settings, and `load.py` reads them from the
environment and from files. `describe.py` derives help texts and the schema from the declarations.
`leaks` rejects settings that would publish a hidden field.
The other modules parse and validate individual values.
"""

from mnc.config.aggregation_pipeline import NO_PIPELINE, parse_query, pipeline_stages
from mnc.config.collection import CollectionSettings, OversizePolicy, PoisonPolicy
from mnc.config.credentials import mask_credentials
from mnc.config.describe import SettingDescription, setting_descriptions, toml_schema
from mnc.config.load import (
    config_path,
    find_setting_warnings,
    load_safe_settings,
    load_settings,
    settings_in_force,
)
from mnc.config.nats import NatsSecurity
from mnc.config.query import NO_QUERY
from mnc.config.retention import Retention
from mnc.config.selection import Selection, Selections, SuspiciousEntry, suspicious_entries
from mnc.config.settings import AssignmentPolicy, LogFormat, LogLevel, Settings

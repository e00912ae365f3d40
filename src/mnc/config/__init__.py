"""The settings, which are read and checked once, at the start."""

from mnc.config.aggregation_pipeline import NO_PIPELINE, parse_query, pipeline_stages
from mnc.config.collection import CollectionSettings, OversizePolicy, PoisonPolicy
from mnc.config.credentials import mask_credentials
from mnc.config.load import config_path, find_setting_warnings, load_settings, settings_in_force
from mnc.config.nats import NatsSecurity
from mnc.config.retention import Retention
from mnc.config.selection import Selection, Selections, SuspiciousEntry, suspicious_entries
from mnc.config.settings import (
    AssignmentPolicy,
    LogFormat,
    LogLevel,
    SettingDescription,
    Settings,
    setting_descriptions,
    toml_schema,
)
from mnc.model import LostHistory

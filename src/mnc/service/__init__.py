"""`mnc serve`: builds the connector and runs it."""

from mnc.service.run import RunningService, run_service
from mnc.service.settings_file import SettingsFile

__all__ = ["RunningService", "SettingsFile", "run_service"]

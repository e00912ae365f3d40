"""Read a context of the `nats` command, and raise ConfigError if it can't be used."""

from mnc.config.credentials import with_config_errors
from mnc.nats_login import context

read_context = with_config_errors(context.read_context)

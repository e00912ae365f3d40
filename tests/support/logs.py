"""The logging configuration, which all tests in a process share."""

import logging
from contextlib import contextmanager

import structlog


@contextmanager
def unchanged_logging():
    """Let the block configure logging, and restore the previous configuration afterwards."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    root.handlers.clear()  # configuring logging would close the existing handlers
    try:
        yield
    finally:
        root.handlers[:] = handlers
        root.setLevel(level)
        structlog.reset_defaults()

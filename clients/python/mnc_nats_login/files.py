"""Read files that may contain secrets. No error quotes their content."""

import os
from pathlib import Path

from .errors import SettingError

_MAX_FILE_BYTES = 64 * 2**20
"""A TOML file with a section for each of 20,000 collections has a few megabytes."""


def read_text(setting: str, path: str) -> str:
    """Return a UTF-8 file's text, without any byte order mark. Raises SettingError."""
    try:
        with Path(path).open("rb") as file:
            raw = file.read(_MAX_FILE_BYTES + 1)
        if len(raw) > _MAX_FILE_BYTES:
            problem = f"{shown_path(path)} is larger than {_MAX_FILE_BYTES >> 20} MiB"
            raise SettingError(setting, problem, remedy="check that it is the right file")
        return raw.decode("utf-8-sig")
    except OSError as error:
        problem = f"can't read {shown_path(path)}: {error.strerror}"
    except ValueError:  # not UTF-8, or a path with a null character
        problem = f"{shown_path(path)} isn't UTF-8 text; save it with that encoding"
    # Raise outside the `except` block, or the traceback could include the file's content.
    raise SettingError(setting, problem)


def read_secret(setting: str, path: str) -> str:
    """Return a file's stripped text. Raises SettingError if the file is empty or can't be read."""
    secret = read_text(setting, path).strip()
    if not secret:
        raise SettingError(setting, f"{shown_path(path)} is empty")
    return secret


def shown_path(path: str) -> str:
    """Return "the file '<path>'" for an error message.

    The setting may hold a secret that was pasted by mistake, so its value is only shown if it
    begins like a path, or names a file that exists.
    """
    is_path = path.startswith(("/", "./", "../", "~/")) or os.path.exists(path)  # noqa: PTH110 - Path.exists raises if the name is too long
    if is_path and path.isprintable():
        return f"the file {path!r}"
    return "the file that the setting names"

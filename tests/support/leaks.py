"""Search the output of `mnc` for secrets and document contents.

Every log and HTTP response of a `ConnectorProcess`, and the output of every `run_mnc`, passes
through here. So each error that any test provokes is also a test for leaks. `Writer` puts CANARY
into ids and documents, and the secrets come from the settings of the process.
"""

import base64
import json
import re
from pathlib import Path
from urllib.parse import quote, unquote

from mnc.config import setting_descriptions

CANARY = "c4nary"
"""Part of ids and of values in documents."""

_MIN_SECRET_CHARS = 7
"""Shorter passwords of tests, such as `mnc`, are ordinary words."""

_SECRET_SETTINGS = {row.name for row in setting_descriptions() if row.is_secret}
_URIS = {"MONGO_URI", "NATS_SERVER_URL"}
_PASSWORD_IN_URI = re.compile(r"://(?:[^:@/]*:)?([^@/]+)@|Password=([^&]+)")

_RESUME_TOKEN = re.compile("82[0-9A-F]{16}2B0[24]")
_TERMINAL_CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e]")


def encodings(value):
    """Return a value as text, in hexadecimal, as in URLs and JSON, and anywhere within base64."""
    raw = value.encode()
    forms = {value, raw.hex(), raw.hex().upper(), quote(value, safe=""), json.dumps(value)[1:-1]}
    for offset in range(3):
        for encode in (base64.b64encode, base64.urlsafe_b64encode):
            # Only these characters don't depend on the bytes before and after the value.
            first, end = -(-offset * 4 // 3), (offset + len(raw)) * 4 // 3
            forms.add(encode(bytes(offset) + raw).decode()[first:end])
    return forms


def secrets_in(settings):
    """Return the passwords, tokens and keys among the variables of a process."""
    found = {settings[name] for name in settings.keys() & (_SECRET_SETTINGS - _URIS)}
    for name in settings.keys() & _URIS:
        found |= {unquote("".join(it)) for it in _PASSWORD_IN_URI.findall(settings[name])}
    return {secret for secret in found if len(secret) >= _MIN_SECRET_CHARS}


def leaks_in(text, settings, *, may_show_documents=False):
    """Return each leak in `text` with its surroundings. `settings` are the process's variables."""
    if "PYTHONPATH" in settings and Path(settings["PYTHONPATH"], "mnc").exists():
        return []  # another version runs
    values, patterns = secrets_in(settings), [_TERMINAL_CONTROL]
    if not may_show_documents:
        values.add(CANARY)
        patterns.append(_RESUME_TOKEN)
    places = [text.find(form) for value in values for form in encodings(value)]
    places += [found.start() for pattern in patterns if (found := pattern.search(text))]
    return [text[max(at - 200, 0) : at + 100] for at in places if at >= 0]

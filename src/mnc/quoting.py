"""Make untrusted text safe to show in a terminal and to paste into a shell.

Applications often name collections after what their users type, so a name can contain anything: a
terminal's escape sequence, a line break, or `; rm -r ~`. There are two defenses:

- **Escaping** happens where text leaves the process, in `cli/output.py` and `telemetry/logging.py`.
  A message simply includes the name as it is.
- **Quoting** has to happen where a command is suggested, because only the message knows which part
  is an argument. `tests/arch/test_output.py` rejects a command with an unquoted value.
"""

import re
import shlex
from typing import Final

_CONTROLS: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
"""What a terminal acts on, except tabs and line feeds. That includes changes of text direction."""

_HARMLESS: Final = re.compile(r"[\w .,'-]*")
"""Text that a shell can't run, even if its quotes get lost."""


def printable(text: str) -> str:
    r"""Replace line breaks, tabs and other unprintable characters with escapes such as `\x1b`.

    Everything else stays as it is, so escaping twice changes nothing.
    """
    if text.isprintable():
        return text
    return "".join(it if it.isprintable() else it.encode("unicode_escape").decode() for it in text)


def printable_lines(text: str) -> str:
    """Apply `printable` to each line of a text that is meant to have several."""
    return "\n".join(map(printable, text.split("\n")))


def printable_json(text: str) -> str:
    r"""Replace control characters with escapes such as `\u009b`. JSON keeps its value."""
    return _CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def shell_word(value: object) -> str:
    """Return `str(value)` as one printable word for a POSIX shell. Ordinary names need no quotes.

    People also copy commands out of JSON, which adds a backslash to each `"`. The usual way to
    quote an apostrophe falls apart then, and the rest of the name would run. A backtick would look
    like the end of the suggested command. Such names are therefore spelled with `printf`, as are
    unprintable ones.
    """
    text = str(value)
    if text.isprintable() and not {"'", "`", "\\"}.intersection(text):
        return shlex.quote(text)
    if _HARMLESS.fullmatch(text):
        return f'"{text}"'
    head = text.rstrip("\n")  # `$(...)` drops line feeds at the end
    spelled = "".join(it if it.isalnum() or it in " ._" else _octal(it) for it in head)
    return f"\"$(printf '{spelled}')\"" + r"$'\n'" * (len(text) - len(head))


def collection_argument(collection: object) -> str:
    """Return a collection as the last argument of an `mnc` command, where it can't be an option."""
    word = shell_word(collection)
    return f"-- {word}" if str(collection).startswith("-") else word


def _octal(character: str) -> str:
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogatepass"))

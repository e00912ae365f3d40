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
"""Control characters other than tab and line feed, including those that change text direction."""

_HARMLESS: Final = re.compile(r"[\w .,'-]*")
"""Text that a shell can't execute, even if the quotes around it are lost."""


def printable(text: str) -> str:
    r"""Replace line breaks, tabs and other unprintable characters with escapes such as `\x1b`.

    Everything else stays as it is, so escaping twice changes nothing.
    """
    if text.isprintable():
        return text
    return "".join(it if it.isprintable() else it.encode("unicode_escape").decode() for it in text)


def printable_lines(text: str) -> str:
    """Apply `printable` to each line of a multi-line text, keeping the line breaks."""
    return "\n".join(map(printable, text.split("\n")))


def printable_json(text: str) -> str:
    r"""Replace control characters with escapes such as `\u009b` without changing the JSON value."""
    return _CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def shell_word(value: object) -> str:
    """Quote `str(value)` as one printable word for a POSIX shell. Plain names stay unquoted.

    `shlex.quote` isn't enough, because people also copy commands out of JSON logs, where each `"`
    has gained a backslash. That breaks the way `shlex` quotes an apostrophe, and the shell would
    execute the rest of the name. A backtick would look like the end of the suggested command. Names
    with these characters, or with unprintable ones, are therefore written as `printf` with octal
    escapes.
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
    """Quote a collection as the last argument of a command, after `--` if it starts with `-`."""
    word = shell_word(collection)
    return f"-- {word}" if str(collection).startswith("-") else word


def _octal(character: str) -> str:
    return "".join(f"\\{byte:03o}" for byte in character.encode(errors="surrogatepass"))

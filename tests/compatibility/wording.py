"""The rule for wording: a search for a message that now has other words counts as a match.

Most tests that quote a message also check an exit code, a field or the stream. So the rule excludes
the single search, and the rest of the test still runs:

    assert "no longer reaches back" in done.stderr   # excluded, if the message was reworded
    assert done.returncode == 1                      # always checked

A search is `phrase in text`. It is excluded if the phrase has words that only the release's
messages have, and the text has words that only the current messages have. So a message that has
disappeared without a successor still fails the test.

Names of fields, metrics, log events and subjects have no spaces, so they never qualify. Neither do
phrases with tabs or double quotes, which are piped output or JSON, nor comparisons with `==`.
"""

import ast
import re
from itertools import combinations

SOURCES = ("src", "clients", "examples")
"""The folders of the programs that print messages."""

WRAPPER = "_rewordable"
"""The builtin through which prepared tests pass whatever they search; see `Wording.wrap`."""

_WORDS = re.compile(r"(?<![\w.-])[A-Za-z']+(?:[,;:]? [A-Za-z']+)+(?![\w-]|\.\w)")


def messages_in(root):
    """Return all text that the programs under `root` may print."""
    texts = []
    for path in sorted(path for folder in SOURCES for path in (root / folder).rglob("*")):
        if path.suffix == ".py":
            texts += _strings(ast.parse(path.read_text()))
        elif path.suffix in {".go", ".html", ".js", ".mjs", ".ts"}:
            texts.append(path.read_text())
    return "\n".join(texts)


def _strings(module):
    nodes = list(ast.walk(module))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node for node in nodes if isinstance(node, ast.Constant)]
    return [it.value for it in constants if isinstance(it.value, str) and it not in docstrings]


class Wording:
    """The messages of two versions, as `messages_in` returns them."""

    def __init__(self, *, released, current):
        self._released = released
        self._current = current
        old, new = set(released.splitlines()), set(current.splitlines())
        self._removed = [line for line in old - new if _WORDS.search(line)]
        self._added = [line for line in new - old if _WORDS.search(line)]
        self.excluded = set()
        """The phrases that only matched because of the rule."""

    def is_reworded(self, phrase, text):
        """Return whether `text` has a new message in place of the old one that `phrase` quotes."""
        if "\t" in phrase or '"' in phrase or not _WORDS.search(phrase):
            return False
        if _has_own_words(phrase, self._released, self._current):
            return _has_own_words(text, self._current, self._released)
        cuts = {boundary.start() for boundary in re.finditer(r"\b", phrase)} - {0, len(phrase)}
        return any(self._is_reworded_beside(phrase[:cut], phrase[cut:], text) for cut in cuts)

    def _is_reworded_beside(self, left, right, text):
        """Return whether one side is the edge of a removed message, and the other has a new one.

        This covers edges that are too short or too common to identify a message. For example,
        "mongod ended" is a value and the start of " ended, so ...", which is now " exited, so ...".
        """
        starts_one = any(it.startswith(right) or right.startswith(it) for it in self._removed)
        ends_one = any(it.endswith(left) or left.endswith(it) for it in self._removed)
        return any(
            (starts_one and left + it in text) or (ends_one and it + right in text)
            for it in self._added
        )

    def wrap(self, searched):
        """Return a text that also contains every reworded phrase, or any other value as it is."""
        return _Text(searched, self) if isinstance(searched, str) and searched else searched


def _has_own_words(text, messages, others):
    """Return whether consecutive words of `text` are in `messages`, but not in `others`."""
    # A text may include values, such as a collection's name, so try each part of it.
    parts = (
        " ".join(words[first : last + 1])
        for words in map(str.split, set(_WORDS.findall(text)))
        for first, last in combinations(range(len(words)), 2)
    )
    return any(_has_words(messages, part) and not _has_words(others, part) for part in parts)


def _has_words(messages, words):
    # The plain search is much faster, but finds "you mean" in "you meant".
    return words in messages and re.search(rf"\b{re.escape(words)}\b", messages)


class _Text:
    def __init__(self, text, wording):
        self._text = text
        self._wording = wording

    def __contains__(self, phrase):
        if phrase in self._text:
            return True
        if self._wording.is_reworded(phrase, self._text):
            self._wording.excluded.add(phrase)
            return True
        return False

    def __repr__(self):
        return repr(self._text)


def prepare(tests):
    """Rewrite the searches in a folder of tests, except in programs that run outside of pytest."""
    for path in tests.rglob("*.py"):
        source = path.read_text()
        is_for_pytest = re.search(r"^(import pytest|from tests\.)", source, re.MULTILINE)
        if is_for_pytest and '__name__ == "__main__"' not in source:
            path.write_text(with_wrapped_searches(source))


def with_wrapped_searches(source):
    """Turn each `a in b` into `a in WRAPPER(b)`. Line numbers stay the same, for tracebacks."""
    insertions = []
    for node in _searched(ast.parse(source)):
        insertions.append((node.lineno, node.col_offset, f"{WRAPPER}(("))
        insertions.append((node.end_lineno, node.end_col_offset, "))"))
    lines = source.encode().splitlines(keepends=True)  # columns count bytes
    for number, column, text in sorted(insertions, reverse=True):
        line = lines[number - 1]
        lines[number - 1] = line[:column] + text.encode() + line[column:]
    return b"".join(lines).decode()


def _searched(node):
    match node:
        case ast.JoinedStr():
            return  # Python 3.11 reports wrong positions inside f-strings
        case ast.Compare(ops=[ast.In()], comparators=[searched]):
            yield searched
    for child in ast.iter_child_nodes(node):
        yield from _searched(child)

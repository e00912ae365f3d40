"""The rule for wording excludes searches for reworded messages, and no other check."""

import pytest
from tests.compatibility.wording import WRAPPER, Wording, messages_in, with_wrapped_searches

_RELEASED = """ is no dead letter
the stream is full
 ended, so mnc stops
if you mean
retry with
lane.stopped mnc_events_total cs.users.insert lag_s
"""
_CURRENT = """ is not a dead letter
the stream is full
 exited, so mnc quits
if you meant
try again with
mnc will retry with backoff
"""


def _evaluate(expression):
    wording = Wording(released=_RELEASED, current=_CURRENT)
    names = {WRAPPER: wording.wrap, "said": "message 7 is not a dead letter"}
    return eval(with_wrapped_searches(expression), names), wording.excluded  # noqa: S307


@pytest.mark.parametrize("phrase", ["no dead letter", "ü: message 7 is no dead letter; retry"])
def test_a_reworded_phrase_is_found_and_reported(phrase):
    assert _evaluate(f"{phrase!r} in said") == (True, {phrase})


@pytest.mark.parametrize(
    ("phrase", "text"),
    [
        ("mongod ended", "mongod exited, so mnc quits"),
        ("stops at once", "mongod exited, so mnc quits at once"),
        ("no: retry with X", "no: try again with X"),
        ("you mean X", "if you meant X"),
    ],
)
def test_a_single_reworded_word_is_enough(phrase, text):
    assert _evaluate(f"{phrase!r} in {text!r}") == (True, {phrase})


@pytest.mark.parametrize(
    "expression",
    [
        pytest.param("'the stream is full' in said", id="a message that still exists"),
        pytest.param("'never said' in said", id="a message that never existed"),
        pytest.param("'no dead letter' in ''", id="no message at all"),
        pytest.param("'no dead letter' in 'the stream is full'", id="no successor"),
        pytest.param("'mongod ended' in 'nats exited, so mnc quits'", id="another value"),
        pytest.param("'no dead letter' in said and 1 == 2", id="the rest of the check"),
        pytest.param("'message 7 is no dead letter' == said", id="exact output"),
        pytest.param("'no dead letter' in [said]", id="an exact line"),
        pytest.param(r"'7\tno dead letter' in said", id="piped output"),
        pytest.param("""'"check": "no dead letter"' in said""", id="JSON"),
        pytest.param("'lag_s' in said", id="a field"),
        pytest.param("'lane.stopped mnc_events_total' in said", id="a log event and a metric"),
        pytest.param("'cs.users.insert' in said", id="a subject"),
    ],
)
def test_other_checks_still_fail(expression):
    assert _evaluate(expression)[0] is False


def test_a_phrase_that_survives_in_a_docstring_is_not_a_message(tmp_path):
    (tmp_path / "src").mkdir()
    (tmp_path / "src" / "cli.py").write_text('"""old words"""\nprint("new " f"words {1}")')
    assert messages_in(tmp_path) == "new words "

"""Errors of NATS and JetStream say what heals them, and show no addresses or ids."""

import nats.errors
import pytest

from mnc.encode.subject import StreamSubjects, SubjectTemplate
from mnc.errors import (
    ConfigError,
    EventRefusedError,
    NatsError,
    NatsRefusedError,
    NatsUnavailableError,
    OutcomeUnknownError,
    PayloadTooLargeError,
    StreamFullError,
)
from mnc.nats.connection.failures import (
    PermissionViolations,
    describe,
    parse_reply,
    raise_error,
    translated,
)
from mnc.nats.connection.wire_format import ApiSubjects


def _reply(code, status=400, words="as the server says"):
    return {"error": {"code": status, "err_code": code, "description": words}}


def _error(code, status=400):
    with pytest.raises(NatsError) as caught:
        raise_error(_reply(code, status), stream="cs")
    assert caught.value.code == code
    return caught.value


def test_only_what_no_server_would_store_can_become_a_dead_letter():
    """These are events over the stream's max_msg_size, or with more than 64 KiB of headers."""
    kinds = (EventRefusedError, PayloadTooLargeError)
    refused = [code for code in range(10_000, 10_300) if isinstance(_error(code), kinds)]
    assert refused == [10054, 10097]


@pytest.mark.parametrize(
    ("codes", "kind", "remedy"),
    [
        # The stream changes its leader, and is back after seconds, whatever the status says.
        ([10007, 10009, 10041, 10118], NatsUnavailableError, ""),
        # The account or the server is full, so a larger stream wouldn't help.
        ([10002, 10023], StreamFullError, "raise the limits of the account or the server"),
        # The server still removes the files of a deleted stream. A full disk has the same code.
        ([10049], NatsUnavailableError, "the log of nats-server"),
        # The stream may have no further consumer, or is offline after a step back of nats-server.
        ([10026], NatsRefusedError, "nats stream edit cs --max-consumers=-1"),
        ([10194], NatsRefusedError, "stream edit cs --no-allow-batch"),
    ],
)
def test_a_code_says_what_heals_it(codes, kind, remedy):
    """A person gets the command to run."""
    for code in codes:
        error = _error(code, 500)
        assert isinstance(error, kind)
        assert remedy in error.remedy


@pytest.mark.parametrize(
    ("status", "kind"),
    [
        (400, NatsRefusedError),
        (429, NatsUnavailableError),
        (500, NatsRefusedError),
        (503, NatsUnavailableError),
    ],
)
def test_a_code_of_a_newer_server_means_what_its_status_says(status, kind):
    """An unknown code never makes an event a dead letter."""
    assert type(_error(99999, status)) is kind


@pytest.mark.parametrize(
    ("words", "kind", "remedy"),
    [
        ("maximum messages exceeded", StreamFullError, ""),
        ("maximum bytes exceeded", StreamFullError, ""),
        # More room for the stream wouldn't help.
        ("maximum messages per subject exceeded", StreamFullError, "--no-discard-per-subject"),
        ("message too large", PayloadTooLargeError, ""),
        ("store is closed", NatsUnavailableError, ""),
    ],
)
def test_a_store_that_fails_says_why(words, kind, remedy):
    """One code can mean a full disk, a huge event, or a stream that is closing."""
    with pytest.raises(kind) as caught:
        raise_error(_reply(10077, 503, words), stream="cs")
    assert remedy in caught.value.remedy


@pytest.mark.parametrize("data", [b"", b"+ACK", b"{", b"[]", b"1", b"null", b'"text"', b"\xff"])
def test_an_answer_that_is_no_object_leaves_the_outcome_open(data):
    """The batch may be stored."""
    with pytest.raises(OutcomeUnknownError):
        parse_reply(data)


@pytest.mark.parametrize(
    ("error", "described"),
    [
        (ConfigError("NATS_CREDS_FILE", "is gone"), "NATS_CREDS_FILE: is gone"),
        (nats.errors.AuthorizationError(), "authorization violation: check NATS_TOKEN"),
        (nats.errors.Error("nats: 'Authorization Violation'"), "authorization violation: check "),
        (nats.errors.Error("nats: user authentication expired"), "expired: check NATS_TOKEN"),
        (nats.errors.Error("nats: 'maximum connections exceeded'"), "maximum connections exceeded"),
        (nats.errors.Error('nats: permissions violation for publish to "4222"'), "permissions"),
        (nats.errors.UnexpectedEOF(), "the server closed the connection"),
        (ConnectionResetError(104, "Connection reset by peer"), "the server closed the connection"),
        (ConnectionRefusedError(111, "Connect call failed ('h', 1)"), "connection refused"),
        (OSError("Multiple exceptions: [Errno 111] ('::1', 4222)"), "can't connect"),
        (OSError(-2, "Name or service not known"), "name or service not known"),
        (TimeoutError(), "timed out"),
    ],
)
def test_an_error_is_named_without_what_it_quotes(error, described):
    """Addresses and class names of nats-py don't appear."""
    text = describe(error, login="NATS_TOKEN")
    assert described in text
    assert "4222" not in text


@pytest.mark.parametrize("error", [TimeoutError(), nats.errors.Error("nats: empty response from")])
def test_a_silent_server_may_want_the_handshake_first(error):
    """The text names NATS_TLS_HANDSHAKE_FIRST."""
    text = describe(error, greeting=True)
    assert "set NATS_TLS_HANDSHAKE_FIRST=true" in text
    text = describe(error, greeting=True, handshake_first=True)
    assert "unset NATS_TLS_HANDSHAKE_FIRST" in text


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (nats.errors.NoRespondersError(), NatsUnavailableError),
        (nats.errors.MaxPayloadError(), PayloadTooLargeError),
        (nats.errors.TimeoutError(), OutcomeUnknownError),
        (nats.errors.ConnectionClosedError(), NatsUnavailableError),
        (nats.errors.OutboundBufferLimitError(), NatsUnavailableError),
        (nats.errors.Error("nats: anything"), OutcomeUnknownError),
        (OSError(5, "Input/output error"), OutcomeUnknownError),
    ],
)
def test_a_failed_call_is_an_error_of_the_sink(error, kind):
    """If it may have had an effect, its outcome is unknown."""
    assert type(translated(error)) is kind


@pytest.fixture
def violations():
    return PermissionViolations("_INBOX", ApiSubjects(), {"cs": StreamSubjects("cs")})


def _denied(action, subject):
    return nats.errors.Error(f'nats: Permissions Violation for {action} to "{subject}"')


@pytest.mark.parametrize(
    ("subject", "shown"),
    [
        ("cs.Users.insert.s-Id", "cs.Users.insert.>"),
        ("cs_position.users", "cs_position.users"),
        ("$O.cs_payloads.C.0A-1b", "$O.cs_payloads.C.>"),
        ("$KV.users.s-Id", "$KV.users.>"),
        ("$JS.API.INFO", "$JS.API.INFO"),
        ("$JS.API.STREAM.INFO.cs", "$JS.API.STREAM.INFO.cs"),
        ("$JS.API.STREAM.MSG.GET.cs", "$JS.API.STREAM.MSG.GET.cs"),
        ("$JS.API.CONSUMER.CREATE.cs", "$JS.API.CONSUMER.CREATE.cs"),
        ("$JS.API.CONSUMER.CREATE.cs.xK2.cs.users.>", "$JS.API.CONSUMER.CREATE.cs.>"),
        ("$JS.API.CONSUMER.MSG.NEXT.cs.xK2", "$JS.API.CONSUMER.MSG.NEXT.cs.>"),
    ],
)
def test_a_denied_subject_explains_a_failure_once(violations, subject, shown):
    """The error names the subject, but no document's id and no consumer's random name."""
    denied = violations.subject_of(_denied("Publish", subject))
    assert denied == shown
    assert violations.add(denied, now_s=0.0)
    assert not violations.add(denied, now_s=0.0)
    assert violations.take(["cs.movies.insert.1"]) is None
    refusal = violations.take(["cs.movies.insert.1", subject])
    assert refusal.message == f"NATS denies publishing to {shown}"
    assert "s-Id" not in str(refusal)
    assert violations.take([subject]) is None


def test_a_denied_subject_is_shown_as_it_was_sent():
    """In another domain, the user needs the permission for that."""
    violations = PermissionViolations("_INBOX", ApiSubjects("$JS.hub.API"), {})
    denied = violations.subject_of(_denied("Publish", "$JS.hub.API.CONSUMER.MSG.NEXT.cs.xK2"))
    assert denied == "$JS.hub.API.CONSUMER.MSG.NEXT.cs.>"
    violations.add(denied, now_s=0.0)
    assert denied in violations.take(["$JS.API.CONSUMER.MSG.NEXT.cs.xK2"]).message
    own = "$JS.API.STREAM.NAMES"  # which mnc asks whether it has the events, too
    assert violations.subject_of(_denied("Publish", own)) == own


def test_all_denied_subjects_are_named(violations):
    """So that people need not permit them one by one, each after another failure."""
    subjects = [f"cs.users.{operation}.1" for operation in ("update", "insert", "delete")]
    for subject in subjects[:2]:
        violations.add(violations.subject_of(_denied("Publish", subject)), now_s=0.0)
    refusal = violations.take(subjects)
    assert refusal.message == "NATS denies publishing to cs.users.insert.>, cs.users.update.>"


def test_denied_answers_explain_every_failure(violations):
    """Without a subscription for answers, no request can succeed on the connection."""
    denied = violations.subject_of(_denied("Subscription", "_INBOX.abc.*"))
    assert violations.add(denied, now_s=0.0)
    assert violations.includes_answers
    for _ in range(2):
        assert "_INBOX" in violations.take(["cs_position.users"]).message


@pytest.mark.parametrize(
    ("template", "subject", "shown"),
    [
        ("{stream}.{collection}.{id}", "cs.users.ada", "cs.users.*"),
        ("{stream}.{id}.{collection}.{operation}", "cs.ada.users.insert", "cs.*.users.>"),
        ("{stream}.{field:name}.{collection}", "cs.ada.users", "cs.*.users"),
    ],
)
def test_a_denied_subject_has_no_value_wherever_the_template_puts_it(template, subject, shown):
    """The error goes to the log and to `/readyz`, and still explains the failure of the event."""
    streams = {"cs": StreamSubjects("cs", [SubjectTemplate(template)])}
    violations = PermissionViolations("_INBOX", ApiSubjects(), streams)
    violations.add(violations.subject_of(_denied("Publish", subject)), now_s=0.0)
    assert violations.take([subject]).message == f"NATS denies publishing to {shown}"


def test_a_wrong_last_message_id_is_not_quoted():
    """A message id is a resume token, which contains the document's id in hexadecimal."""
    error = {"code": 400, "err_code": 10070, "description": "wrong last msg ID: 82616461"}
    with pytest.raises(OutcomeUnknownError, match=r"wrong last msg ID \(code 10070\)"):
        raise_error({"error": error}, stream="cs")

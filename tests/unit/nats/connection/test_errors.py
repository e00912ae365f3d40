"""NATS and JetStream errors are classified, suggest a fix, and reveal no addresses or ids."""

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
from mnc.nats.connection.failures import describe, parse_reply, raise_error, translated
from mnc.nats.connection.violations import PermissionViolations
from mnc.nats.connection.wire_format import ApiSubjects


def _reply(code, status=400, words="as the server says"):
    return {"error": {"code": status, "err_code": code, "description": words}}


def _error(code, status=400):
    with pytest.raises(NatsError) as caught:
        raise_error(_reply(code, status), stream="cs")
    assert caught.value.code == code
    return caught.value


def test_only_jetstream_errors_about_message_size_can_cause_a_dead_letter():
    """The two such errors are an event over `max_msg_size`, and headers larger than 64 KiB."""
    kinds = (EventRefusedError, PayloadTooLargeError)
    refused = [code for code in range(10_000, 10_300) if isinstance(_error(code), kinds)]
    assert refused == [10054, 10097]


@pytest.mark.parametrize(
    ("codes", "kind", "remedy"),
    [
        # The stream changes its leader, and is back after seconds, regardless of the status.
        ([10007, 10009, 10041, 10118], NatsUnavailableError, ""),
        # The account or the server is full, so a larger stream wouldn't help.
        ([10002, 10023], StreamFullError, "raise the limits of the account or the server"),
        # The server is still removing the files of a deleted stream. A full disk has the same code.
        ([10049], NatsUnavailableError, "the log of nats-server"),
        # The stream has reached its consumer limit, or is offline after a downgrade of nats-server.
        ([10026], NatsRefusedError, "nats stream edit cs --max-consumers=N"),
        ([10194], NatsRefusedError, "stream edit cs --no-allow-batch"),
    ],
)
def test_jetstream_error_codes_map_to_an_error_type_and_a_suggested_fix(codes, kind, remedy):
    """Where an operator has to act, the error gives the command to run or the place to look."""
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
def test_an_unknown_jetstream_error_code_is_classified_by_its_status(status, kind):
    """Statuses 429 and 503 are transient, and 400 and 500 are rejections. None is a dead letter."""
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
def test_a_jetstream_storage_error_is_classified_by_its_description(words, kind, remedy):
    """Code 10077 can mean a full stream, an oversized event, or a stream that is closing."""
    with pytest.raises(kind) as caught:
        raise_error(_reply(10077, 503, words), stream="cs")
    assert remedy in caught.value.remedy


@pytest.mark.parametrize("data", [b"", b"+ACK", b"{", b"[]", b"1", b"null", b'"text"', b"\xff"])
def test_a_reply_that_is_not_a_json_object_means_an_unknown_outcome(data):
    """JetStream may have stored the batch even though its reply can't be parsed."""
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
def test_connection_errors_are_described_without_addresses_or_subjects(error, described):
    """The raw errors of nats-py and the OS may quote both, so mnc uses its own wording."""
    text = describe(error, login="NATS_TOKEN")
    assert described in text
    assert "4222" not in text


@pytest.mark.parametrize("error", [TimeoutError(), nats.errors.Error("nats: empty response from")])
def test_a_missing_server_greeting_suggests_toggling_tls_handshake_first(error):
    """If no INFO line arrives after connecting, the two sides may disagree on when TLS begins.

    A server with `handshake_first` waits for the TLS handshake, whereas other servers send INFO
    first. So the error advises setting NATS_TLS_HANDSHAKE_FIRST, or unsetting it if it is already
    set.
    """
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
def test_nats_py_exceptions_are_translated_to_mnc_errors(error, kind):
    """If the failed call may have taken effect, as after a timeout, its outcome is unknown."""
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
def test_a_publish_permission_violation_is_reported_once_for_the_matching_request(
    violations, subject, shown
):
    """NATS reports a denied publish separately from the request, so mnc matches the two by subject.

    Requests on other subjects are unaffected. The error names the denied subject, without document
    ids or random consumer names.
    """
    denied = violations.subject_of(_denied("Publish", subject))
    assert denied == shown
    assert violations.add(denied, now_s=0.0)
    assert not violations.add(denied, now_s=0.0)
    assert violations.take(["cs.movies.insert.1"]) is None
    refusal = violations.take(["cs.movies.insert.1", subject])
    assert refusal.message == f"NATS denies publishing to {shown}"
    assert "s-Id" not in str(refusal)
    assert violations.take([subject]) is None


def test_a_denied_api_subject_is_reported_with_its_jetstream_domain_prefix():
    """The prefixed subject is the one for which the NATS user needs a permission."""
    violations = PermissionViolations("_INBOX", ApiSubjects("$JS.hub.API"), {})
    denied = violations.subject_of(_denied("Publish", "$JS.hub.API.CONSUMER.MSG.NEXT.cs.xK2"))
    assert denied == "$JS.hub.API.CONSUMER.MSG.NEXT.cs.>"
    violations.add(denied, now_s=0.0)
    assert denied in violations.take(["$JS.API.CONSUMER.MSG.NEXT.cs.xK2"]).message
    own = "$JS.API.STREAM.NAMES"  # mnc also checks whether the local domain stores the events
    assert violations.subject_of(_denied("Publish", own)) == own


def test_one_permission_error_lists_all_denied_subjects(violations):
    """The operator can grant all the permissions at once, instead of one after each failure."""
    subjects = [f"cs.users.{operation}.1" for operation in ("update", "insert", "delete")]
    for subject in subjects[:2]:
        violations.add(violations.subject_of(_denied("Publish", subject)), now_s=0.0)
    refusal = violations.take(subjects)
    assert refusal.message == "NATS denies publishing to cs.users.insert.>, cs.users.update.>"


def test_a_denied_inbox_subscription_is_reported_for_every_failed_request(violations):
    """Without a subscription for replies, no request can succeed on the connection."""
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
def test_ids_and_field_values_are_masked_in_a_denied_subject_with_a_custom_template(
    template, subject, shown
):
    """The permission error appears in the log and in `/readyz`, so it must reveal no user data."""
    streams = {"cs": StreamSubjects("cs", [SubjectTemplate(template)])}
    violations = PermissionViolations("_INBOX", ApiSubjects(), streams)
    violations.add(violations.subject_of(_denied("Publish", subject)), now_s=0.0)
    assert violations.take([subject]).message == f"NATS denies publishing to {shown}"


def test_the_wrong_last_msg_id_error_omits_the_message_id():
    """A message id is a resume token, which contains the document's id in hexadecimal."""
    error = {"code": 400, "err_code": 10070, "description": "wrong last msg ID: 82616461"}
    with pytest.raises(OutcomeUnknownError, match=r"wrong last msg ID \(code 10070\)"):
        raise_error({"error": error}, stream="cs")

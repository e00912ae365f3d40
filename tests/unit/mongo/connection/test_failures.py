"""PyMongo's errors are translated into mnc's own errors, which name the cause and a fix.

Most errors are recognised by their code. The others are recognised by their message, as PyMongo
4.20 words it.
"""

import bson
import pytest
from bson.raw_bson import RawBSONDocument
from pymongo.errors import (
    AutoReconnect,
    ConfigurationError,
    ConnectionFailure,
    ExecutionTimeout,
    NetworkTimeout,
    NotPrimaryError,
    OperationFailure,
    PyMongoError,
    ServerSelectionTimeoutError,
    WriteConcernError,
    WTimeoutError,
)

from mnc.errors import (
    CheckpointRefusedError,
    CheckpointUnavailableError,
    EventTooLargeError,
    ForeignPositionError,
    ImageMissingError,
    PipelineRefusedError,
    PositionLostError,
    Recovery,
    SourceLimitError,
    SourceRefusedError,
    SourceUnavailableError,
)
from mnc.mongo.connection.failures import checkpoint_error, pipeline_error, source_error

_SECRET = "mongodb://user:secret@host:27017"  # noqa: S105 - made up, and must not be shown
_UNAUTHORIZED = [11, 13, 18]
_PASSING = {
    6: "HostUnreachable",
    43: "CursorNotFound",
    136: "CappedPositionLost",
    189: "PrimarySteppedDown",
    237: "CursorKilled",
    11600: "InterruptedAtShutdown",
    11601: "Interrupted",
    14031: "OutOfDiskSpace",
}
_CONNECTION_ERRORS = [
    AutoReconnect(_SECRET),
    ConnectionFailure(_SECRET),
    NetworkTimeout(_SECRET),
    NotPrimaryError(_SECRET),
    ServerSelectionTimeoutError(_SECRET),
    ExecutionTimeout(_SECRET, 50),
    PyMongoError(_SECRET),
]


def _failure(code, name="SomeName"):
    return OperationFailure(_SECRET, code, {"codeName": name, "errmsg": _SECRET})


def _raw(error):
    """Return `error` with its details in raw BSON, as a command with a raw reply raises it."""
    details = RawBSONDocument(bson.encode(error.details or {}))
    return OperationFailure(str(error), error.code, details)


@pytest.mark.parametrize(
    ("codes", "kind"),
    [
        ([286, 280, 260], PositionLostError),
        ([9], ForeignPositionError),
        ([10334, 16490, 16493], EventTooLargeError),
        ([47], ImageMissingError),
        ([*_UNAUTHORIZED, 40573, 291], SourceRefusedError),
    ],
)
def test_permanent_change_stream_errors_map_to_an_error_type_and_a_suggested_fix(codes, kind):
    """Reconnecting doesn't fix these errors, so each one explains what the operator should do."""
    for code in codes:
        error = source_error(_failure(code))
        assert (type(error), error.code) == (kind, code)
        assert error.recovery in {Recovery.WAIT, Recovery.STOP}
        assert error.remedy


@pytest.mark.parametrize("code", [*_UNAUTHORIZED, 121, 166])
def test_a_rejected_checkpoint_write_is_not_treated_as_an_outage(code):
    """An operator has to fix a missing privilege or a validator, so the error suggests a remedy."""
    error = checkpoint_error(_failure(code))
    assert (type(error), error.code) == (CheckpointRefusedError, code)
    assert error.remedy


def test_a_duplicate_id_error_is_not_mistaken_for_a_lost_resume_position():
    """MongoDB uses code 280 both for a lost position and for two documents with the same `_id`.

    In the second case, MongoDB's message quotes the documents, so mnc's error must not repeat it.
    """
    text = f"found more than one document matching {{ _id: 1 }} [{_SECRET}, {_SECRET}]"
    error = source_error(OperationFailure(text, 280, {"codeName": "ChangeStreamFatalError"}))
    assert type(error) is SourceRefusedError
    assert "have the same _id" in str(error)
    assert _SECRET not in str(error)


@pytest.mark.parametrize(
    "refused",
    [
        _failure(500, "ShardRemovedError"),
        *[
            OperationFailure(f"{words} due to removed shard", 286, {"codeName": "HistoryLost"})
            for words in ("Change stream events no more available", "events no longer available")
        ],
    ],
)
def test_a_removed_shard_error_is_reported_as_a_lost_resume_position(refused):
    """A change stream can't resume from a time before one of the cluster's shards was removed.

    The error names that cause, and doesn't suggest a larger oplog, which wouldn't help.
    """
    error = source_error(_raw(refused))
    assert type(error) is PositionLostError
    assert "a shard was removed" in error.message
    assert "MONGO_ON_HISTORY_LOST" in error.remedy
    assert "oplog" not in str(error)


@pytest.mark.parametrize("meaning", [source_error, checkpoint_error])
@pytest.mark.parametrize(("reply", "backoff_s"), [({}, 0.8), ({"baseBackoffMS": 500}, 4.0)])
def test_a_server_overload_error_sets_the_retry_backoff(meaning, reply, backoff_s):
    """If MongoDB reports that it is overloaded, mnc waits before it retries.

    PyMongo has already retried twice, doubling a base delay each time. mnc continues that series
    with eight times the base, so that it doesn't add to the overload. The base is 100 ms, unless
    the server's reply has a `baseBackoffMS`.
    """
    labels = ["SystemOverloadedError", "RetryableError"]
    refused = OperationFailure(_SECRET, 462, {"errorLabels": labels, **reply})
    assert meaning(refused).backoff_s == backoff_s
    assert meaning(_failure(11601)).backoff_s == 0
    # The driver's own guess about a connection that was refused.
    assert meaning(AutoReconnect(_SECRET, {"errorLabels": labels})).backoff_s == 0


@pytest.mark.parametrize(
    ("words", "kind", "said"),
    [
        ("bad auth : authentication failed", SourceRefusedError, "the user or the password"),
        ("bad auth Authentication failed.", SourceRefusedError, "the user or the password"),
        (
            "user is not allowed to do action [find] on [shop.users]",
            SourceRefusedError,
            "the user in MONGO_URI may not",
        ),
        ("$function is not allowed in this atlas tier", SourceRefusedError, "tier"),
        ("getMore is not allowed or the syntax is incorrect, see", SourceRefusedError, "tier"),
        ("you are over your space quota, using 513 MB of 512 MB", SourceLimitError, "tier"),
        ("already using 527 collections of 500", SourceLimitError, "tier"),
    ],
)
def test_atlas_errors_are_classified_by_their_message(words, kind, said):
    """Atlas has a single code for a wrong login, a missing privilege and a limit."""
    failure = OperationFailure(words, 8000, {"code": 8000, "codeName": "AtlasError"})
    errors = source_error(failure), checkpoint_error(failure)
    assert [type(error) for error in errors] == [kind, CheckpointRefusedError]
    for error in errors:
        assert error.code == 8000
        assert said in str(error)
        assert error.remedy
        assert "shop" not in str(error)


@pytest.mark.parametrize(("code", "name"), _PASSING.items())
def test_transient_errors_cause_a_reconnect_and_include_mongodbs_code_name(code, name):
    """A name such as `PrimarySteppedDown` appears in both change stream and checkpoint errors."""
    for failure in (_failure(code, name), _raw(_failure(code, name))):
        errors = source_error(failure), checkpoint_error(failure)
        assert [type(it) for it in errors] == [SourceUnavailableError, CheckpointUnavailableError]
        for error in errors:
            assert error.recovery is Recovery.RECONNECT
            assert name in error.message


def test_an_error_without_a_code_name_is_reported_by_its_numeric_code():
    """The name may be missing in the reply, and pymongo may not pass on the reply at all."""
    for failure in (OperationFailure(_SECRET, 5), WriteConcernError(_SECRET, 5, {})):
        assert "code 5" in source_error(failure).message


def test_connection_errors_and_write_concern_errors_are_treated_as_outages():
    """These failures are transient, so the read or the checkpoint write can be retried."""
    for error in _CONNECTION_ERRORS:
        assert type(source_error(error)) is SourceUnavailableError
    unconfirmed = WTimeoutError(_SECRET, 64, {}), WriteConcernError(_SECRET, 91, None)
    for error in (*_CONNECTION_ERRORS, *unconfirmed):
        assert type(checkpoint_error(error)) is CheckpointUnavailableError


@pytest.mark.parametrize(
    "error",
    [*_CONNECTION_ERRORS, *[_failure(code) for code in (9, 13, 43, 286, 10334, 40573)]],
    ids=lambda error: f"{type(error).__name__}{getattr(error, 'code', '')}",
)
def test_translated_errors_omit_the_original_error_message(error):
    """PyMongo's messages may contain addresses, documents and credentials."""
    for translated in (source_error(error), checkpoint_error(error)):
        assert "secret" not in str(translated)
        assert "host" not in str(translated).lower()


@pytest.mark.parametrize(
    ("code", "name"),
    [
        (2, "BadValue"),
        (9, "FailedToParse"),
        (14, "TypeMismatch"),
        (168, "InvalidPipelineOperator"),
        (241, "ConversionFailure"),
        (17124, "Location17124"),
    ],
)
def test_pipeline_errors_quote_the_server_only_when_the_change_stream_is_being_opened(code, name):
    """An error about MONGO_PIPELINE includes MongoDB's message only when it is safe to print.

    While the change stream is being opened, the message is about the pipeline itself. Afterwards it
    may quote a document, so mnc omits it. Either way, the error names the setting and MongoDB's
    error code.
    """
    words = "Invalid $set :: caused by :: unknown operator"
    error = _raw(OperationFailure(_SECRET, code, {"codeName": name, "errmsg": words}))
    refused = pipeline_error(error, opening=True)
    failed = pipeline_error(error, opening=False)
    for found in (refused, failed):
        assert type(found) is PipelineRefusedError
        assert (found.recovery, found.code) == (Recovery.WAIT, code)
        assert "MONGO_PIPELINE" in found.message
        assert name in found.message
        assert found.remedy
        assert "secret" not in str(found)
        assert "$set" not in str(found)
    assert ("unknown operator" in str(refused), "unknown operator" in str(failed)) == (True, False)


def test_unrelated_errors_are_not_blamed_on_the_users_pipeline():
    """MONGO_PIPELINE doesn't cause outages, lost resume positions or missing privileges."""
    failures = [_failure(code) for code in (286, 280, 260, 10334, 47, *_UNAUTHORIZED)]
    failures += [_failure(code, name) for code, name in _PASSING.items()]
    for error in (*_CONNECTION_ERRORS, *failures, _failure(40573, "Location40573")):
        assert pipeline_error(error, opening=True) is None
        assert pipeline_error(error, opening=False) is None


def _unreachable(reason):
    return ServerSelectionTimeoutError(
        f"{reason} (configured timeouts: socketTimeoutMS: 1000.0ms, connectTimeoutMS: 1000.0ms), "
        f"Timeout: 5.0s, Topology Description: <TopologyDescription id: {_SECRET}>"
    )


_TLS = "SSL handshake failed: db:27017: "
_UNTRUSTED = f"{_TLS}[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed: "


@pytest.mark.parametrize(
    ("reason", "found", "remedy"),
    [
        ("db:27017: [Errno 111] Connection refused", "connection refused", "MONGO_URI"),
        ("db:27017: [Errno -2] Name or service not known", "name is unknown", "MONGO_URI"),
        ("db:27017: [Errno 8] nodename nor servname provided", "name is unknown", "MONGO_URI"),
        ("db:27017: timed out", "no answer in time", "firewalls"),
        ('No servers match selector "Primary()", RSGhost', "not initiated", "rs.initiate()"),
        ('No replica set members match selector "Primary()"', "no primary", "rs.status()"),
        (
            "No replica set members match selector \"Secondary(tag_sets=[{'use': 'bi'}])\"",
            "no member of MongoDB's replica set that is up matches the read preference",
            "readPreferenceTags",
        ),
        (
            'No replica set members available for replica set name "rs"',
            "replica set that MONGO_URI names",
            "replicaSet",
        ),
        (
            "Replica set is configured with internal hostnames or IPs?",
            "by their own names",
            "directConnection=true",
        ),
        ("db:27017: connection closed", "closes the connection", "tls=true"),
        ("db:27017: [Errno 32] Broken pipe", "closes the connection", "tls=true"),
        (f"{_TLS}[SSL: UNEXPECTED_EOF] EOF occurred", "TLS handshake", "tls=true"),
        (f"{_UNTRUSTED}self-signed certificate", "certificate", "tlsCAFile"),
        (f"{_UNTRUSTED}certificate has expired", "has expired", "renew it"),
        (f"{_UNTRUSTED}Hostname mismatch, certificate is not valid for 'db'.", "host", "MONGO_URI"),
        (f"{_TLS}The handshake operation timed out", "no answer in time", "firewalls"),
        ("The DNS query name does not exist: _mongodb._tcp.db.", "no SRV record", "mongodb://"),
        ("The resolution lifetime expired after 3.1 seconds", "DNS doesn't answer", "name servers"),
        ("All nameservers failed to answer the query", "DNS doesn't answer", "name servers"),
        ("Server at db:27017 reports wire version 6, but this version", "older than", "6.0"),
        ("No servers found yet", "no MongoDB server", "check the address"),
    ],
)
def test_each_cause_of_a_connection_failure_has_its_own_message_and_suggested_fix(
    reason, found, remedy
):
    """The operator sees the cause, such as DNS or TLS, instead of PyMongo's raw message.

    Every cause leads to a reconnect, even if PyMongo raises it as a ConfigurationError, as it does
    for a DNS outage or an old server.
    """
    for error in (_unreachable(reason), ConfigurationError(f"{reason} {_SECRET}")):
        for translated in (source_error(error), checkpoint_error(error)):
            assert translated.recovery is Recovery.RECONNECT
            assert found in translated.message
            assert remedy in translated.remedy
            assert _SECRET not in str(translated)


@pytest.mark.parametrize(
    ("error", "found"),
    [
        (OperationFailure("Authentication failed.", 18, {}), "the user or the password"),
        (_unreachable("full error: {'codeName': 'AuthenticationFailed'}"), "the password"),
        (_unreachable("bad auth : authentication failed, full error: {}"), "the password"),
        (OperationFailure("command aggregate requires authentication", 13, {}), "requires a login"),
    ],
)
def test_authentication_failures_are_reported_as_login_problems_for_an_operator_to_fix(
    error, found
):
    """PyMongo reports a failed login in several ways; none may look like a missing privilege."""
    for translated in (source_error(error), checkpoint_error(error)):
        assert translated.recovery is Recovery.WAIT
        assert found in translated.message
        assert translated.remedy


@pytest.mark.parametrize("translate", [source_error, checkpoint_error])
def test_the_refusal_of_a_shard_names_mongos_instead_of_a_privilege(translate):
    """MongoDB 8.0 uses the code Unauthorized for it."""
    text = (
        "You are connecting to a sharded cluster improperly by connecting directly to a shard. "
        "Please connect to the cluster via a router (mongos)."
    )
    error = translate(OperationFailure(text, 13))
    assert "mongos" in error.remedy
    assert not error.is_transient


def test_a_server_that_lacks_an_option_of_change_streams_is_called_too_old():
    """MongoDB 5.0 uses the code of an unreadable oplog entry, whose remedy skips changes."""
    text = "BSON field '$changeStream.showExpandedEvents' is an unknown field."
    error = OperationFailure(text, 40415, {"errmsg": text, "codeName": "Location40415"})
    assert pipeline_error(error, opening=True) is None
    assert isinstance(source_error(error), SourceRefusedError)
    assert "upgrade to MongoDB 6.0" in str(source_error(error))

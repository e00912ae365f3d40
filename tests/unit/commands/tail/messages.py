"""Messages as they come from a stream."""

import json

from mnc.encode.subject import StreamSubjects
from mnc.model import StreamSeq
from mnc.nats.connection.stream_api import StreamMessage

READ_SUBJECT = StreamSubjects("cs").read

STORED_AT_S = 1_700_000_000.0123


def message(subject, payload=b"", **headers):
    return StreamMessage(
        subject=subject,
        stream_seq=StreamSeq(7),
        stored_at_s=STORED_AT_S,
        headers={name.replace("_", "-"): value for name, value in headers.items()},
        payload=payload,
    )


def payload(**fields):
    return json.dumps(fields).encode()

"""A consumer that keeps up with a stream whose events expire, and remembers what it has read."""

import base64
import hashlib
import json
import threading

from tests.support.jetstream import ask_jetstream
from tests.support.nats_reader import read_stream
from tests.support.oracle import compare, event_of
from tests.support.waiting import wait_until

_PAUSE_S = 0.3


class LiveConsumer:
    """Reads in a thread during a `with` block, through outages, with none of mnc's own code."""

    def __init__(self, url, stream):
        self.events = []
        """The events of documents, in the order of the stream."""
        self.large_payloads = 0
        self.bytes = 0
        self._url = url
        self._stream = stream
        self._next_seq = 1
        self._failure = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="live consumer")

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stopped.set()
        self._thread.join()

    def report(self, expected, *, timeout_s):
        """Wait for the `expected` events, and compare them with what was read."""

        def is_complete():
            return self._failure or {*expected} <= {*self.events}

        try:
            wait_until(is_complete, timeout_s=timeout_s, what="the consumer to have all events")
        finally:
            print(report := compare(expected, self.events))  # noqa: T201 - shown with a failure
        assert self._failure is None, self._failure
        return report

    def wait_until_read(self, stream_seq):
        wait_until(lambda: self._next_seq > stream_seq, what=f"message {stream_seq} to be read")

    def _run(self):
        while not self._stopped.wait(_PAUSE_S):
            try:
                for message in read_stream(self._url, self._stream, first_seq=self._next_seq):
                    if message.subject.startswith(f"{self._stream}."):
                        self._take(message)
                    self._next_seq = message.stream_seq + 1
            except LookupError as error:
                self._failure = repr(error)
                return
            except (OSError, AssertionError):
                continue  # a server or the stream's leader is away

    def _take(self, message):
        change = json.loads(message.payload)
        self.bytes += len(message.payload)
        if "Mnc-Payload" in message.headers:
            reference = change["payload"]
            payload = self._read_object(
                reference["bucket"], reference["object"], reference["bytes"]
            )
            if hashlib.sha256(payload).hexdigest() != reference["sha256"]:
                raise LookupError(f"the payload of message {message.stream_seq} is damaged")
            self.large_payloads += 1
        if "documentKey" in change:
            self.events.append(event_of(change))

    def _read_object(self, bucket, name, size_bytes):
        """Return an object. Raises LookupError if it, or a part of it, has expired."""

        def find(query):
            answer = ask_jetstream(self._url, f"STREAM.MSG.GET.OBJ_{bucket}", query)
            if answer.get("error", {}).get("code") == 404:
                raise LookupError(f"the payload {name} is missing")
            assert "error" not in answer, answer
            return answer["message"]["seq"], base64.b64decode(answer["message"]["data"])

        encoded = base64.urlsafe_b64encode(name.encode()).decode()
        _, meta = find({"last_by_subj": f"$O.{bucket}.M.{encoded}"})
        chunks, seq, payload = f"$O.{bucket}.C.{json.loads(meta)['nuid']}", 0, b""
        while len(payload) < size_bytes:
            seq, chunk = find({"seq": seq + 1, "next_by_subj": chunks})
            payload += chunk
        return payload

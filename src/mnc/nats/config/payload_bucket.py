"""The names and formats of the object store bucket for large payloads. No I/O.

`mnc.nats.buckets.large_payloads` explains the bucket.
"""

import base64
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Self

from mnc.nats.config.bucket_config import legal_name
from mnc.nats.config.stream_info import StreamConfig
from mnc.support.json_text import from_json

KEY_METADATA: Final = "mnc.key"
"""The field of an object's metadata that holds `StoredObject.key`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredObject:
    """An object, as described by its meta."""

    name: str
    """For an object with a `key`, this is only the message id. The sweeps of all versions compare
    it with the id of the key's entry. `large_payloads` explains how that name resolves."""
    chunks_subject: str
    size_bytes: int
    digest: str
    begun_at_s: float
    """Unix time on the writer's clock, from before the first chunk was stored."""
    key: str = ""
    """The subject of the key-value entry that may refer to the object; empty if there is none."""


@dataclass(frozen=True, slots=True)
class Bucket:
    """The names and formats of the object store bucket that belongs to one event stream."""

    name: str

    @classmethod
    def of_stream(cls, stream: str) -> Self:
        """Return the payload bucket of an event stream."""
        # A stream's name, here `OBJ_<name>`, may have at most 255 characters.
        return cls(f"{legal_name(stream, cut_at=184)}_payloads")

    @property
    def stream(self) -> str:
        """The name of the bucket's stream."""
        return f"OBJ_{self.name}"

    @property
    def all_chunks(self) -> str:
        """The subjects of all chunks."""
        return f"$O.{self.name}.C.>"

    @property
    def all_metas(self) -> str:
        """The subjects of all metas."""
        return f"$O.{self.name}.M.>"

    def config(
        self, of_stream: StreamConfig, *, max_bytes: int | None = None, has_keys: bool = False
    ) -> StreamConfig:
        """Return the configuration of a new bucket, with the replicas and `max_age` of a stream.

        `has_keys` means that key-value buckets source from the stream. Their entries outlive the
        events, so the objects then get no `max_age`.
        """
        fields = {
            "name": self.stream,
            "description": "Large payloads of MongoDB change events, kept by mnc",
            "subjects": [self.all_chunks, self.all_metas],
            "storage": "file",
            "retention": "limits",
            "discard": "new",
            "num_replicas": of_stream.num_replicas,
            "max_age": 0 if has_keys else of_stream.max_age_ns,
            "max_bytes": max_bytes or -1,
            "allow_rollup_hdrs": True,
            "allow_direct": True,
        }
        return StreamConfig.of(fields)

    def meta_subject(self, name: str) -> str:
        """Return the subject of the meta of object `name`."""
        return f"$O.{self.name}.M.{base64.urlsafe_b64encode(name.encode()).decode()}"

    @staticmethod
    def has_writer(meta_subject: str) -> bool:
        """Return whether the name in a meta's subject ends with the id of its writer."""
        try:
            name = base64.urlsafe_b64decode(meta_subject.rpartition(".")[2])
        except ValueError:
            return False
        return re.search(rb":[A-Za-z0-9]{22}$", name) is not None

    def chunks_subject(self, name: str, nuid: str) -> str:
        """Return the subject for an object's chunks. `nuid` is unique to each upload attempt."""
        return f"$O.{self.name}.C.{name}-{nuid}"

    def read_meta(self, payload: bytes) -> StoredObject | None:
        """Decode a meta, or return None if the object was deleted."""
        if not payload:  # the server's delete markers are empty
            return None
        fields = from_json(payload)
        if fields.get("deleted"):
            return None
        return StoredObject(
            name=fields["name"],
            chunks_subject=f"$O.{self.name}.C.{fields['nuid']}",
            size_bytes=fields["size"],
            digest=fields["digest"],
            begun_at_s=_unix_time_s(fields.get("mtime")),
            key=(fields.get("metadata") or {}).get(KEY_METADATA, ""),
        )

    def owner_of_chunks(self, subject: str) -> str | None:
        """Return the subject of the chunks' meta, or None if `mnc` didn't store them."""
        # The object's name, and a suffix for each attempt to store it.
        found = re.fullmatch(r"([A-Za-z0-9:]+)-[A-Za-z0-9]+", subject.rpartition(".")[2])
        return self.meta_subject(found[1]) if found else None

    def suspect_chunks(self, chunks: Sequence[str], metas: Sequence[str]) -> Sequence[str]:
        """Return the subjects of chunks that may be orphaned.

        Either their object has no meta, or several attempts have stored chunks for the same object.
        """
        present = set(metas)
        owners = [self.owner_of_chunks(subject) for subject in chunks]
        attempts = Counter(owners)
        return [
            subject
            for subject, owner in zip(chunks, owners, strict=True)
            if owner is not None and (owner not in present or attempts[owner] > 1)
        ]


def _unix_time_s(text: str | None) -> float:
    """Parse a meta's `mtime`, which other clients may omit."""
    return datetime.fromisoformat(text).timestamp() if text else 0.0

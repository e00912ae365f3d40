"""Tell which events lack a pre- or post-image that their subject or headers need. Pure.

`{field:…}` and NATS_HEADER_FIELDS read an event's document, or else its pre-image. If MongoDB has
neither, the subject gets `k:null` and the headers are left out, exactly as for a document without
the field. Consumers that filter on the field then miss the event.
"""

from dataclasses import dataclass
from typing import Self

from mnc.encode.raw_events import DOCUMENT_IS_NULL, PRE_IMAGE_IS_NULL
from mnc.model import BeforeChange, FullDocument


@dataclass(frozen=True, slots=True, kw_only=True)
class NeededImages:
    """For each operation, the flags of all documents that can supply the fields.

    The flags are 0 if none of those documents is a pre- or post-image. Inserts and replacements
    always have their document.
    """

    update: int = 0
    delete: int = 0

    @classmethod
    def of(cls, full_document: FullDocument, before_change: BeforeChange) -> Self:
        """Return the needs of a collection whose subjects or headers have fields."""
        before = 0 if before_change == "off" else PRE_IMAGE_IS_NULL
        after = 0 if full_document == "off" else DOCUMENT_IS_NULL
        if before_change == "off" and full_document not in {"whenAvailable", "required"}:
            return cls()
        return cls(update=before | after, delete=before)

    def are_missing(self, operation: str, absent_documents: int) -> bool:
        """Return whether an event lacks a needed image, given the flags of its absent documents."""
        sources = {"update": self.update, "delete": self.delete}.get(operation, 0)
        return sources != 0 and absent_documents & sources == sources

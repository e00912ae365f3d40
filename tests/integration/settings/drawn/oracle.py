"""Compare what was published of a collection with what its team meant. Uses none of mnc's code."""

import json
import re
from collections import defaultdict
from copy import deepcopy
from typing import NamedTuple

from tests.integration.settings.drawn.application import HIDDEN_VALUE
from tests.integration.settings.drawn.choices import WRITES
from tests.integration.settings.drawn.ideas import DOCUMENT, PRE_IMAGE, without

_EVERYBODY = None
"""The reader of all subjects, as opposed to a tenant."""


class _Change(NamedTuple):
    operation: str
    key: int
    route: str | None
    """The last token of the subject, if that has a field."""
    headers: dict
    document: dict | None
    pre_image: dict | None
    updated: dict


class Oracle:
    """Each method yields a description of every fault that it finds."""

    def __init__(self, own, application, *, also_hidden_by):
        """`also_hidden_by` has other settings, whose secrets `own` must keep too."""
        self._own = own
        self._application = application
        self._public = self._secrets_shown(own) & self._secrets_shown(also_hidden_by)

    @property
    def has_whole_documents(self):
        """Whether the settings are those that the manual demands for a sink."""
        return self._own.published >= {*WRITES, "drop"} and self._own.full_document != "off"

    def faults_of_stream(self, messages):
        """Check each message, and the copies that readers build from them."""
        copies = defaultdict(dict)
        for message in messages:
            if leaked := {*re.findall(HIDDEN_VALUE, f"{message}")} - self._public:
                yield f"{message.subject} leaks {leaked}"
            if ".snapshot" in message.subject:
                continue
            change = self._parse(message)
            for fault in self._faults_of_change(change):
                yield f"{message.subject} {fault}"
            for reader in self._readers_of(change):
                self._apply(change, copies[reader])
        tenants = set()
        if self._own.placeholder == "tenant":
            tenants = {it[self._own.routed] for it in self._application.current.values()}
        for reader in {_EVERYBODY, *tenants, *copies}:
            yield from self.faults_of_copy(copies[reader], tenant=reader)

    def faults_of_copy(self, copy, *, tenant=_EVERYBODY):
        """Check documents by their ids, as far as the published operations can keep them right."""
        own = self._own
        if "matches" in own.pipeline.ideas:  # it chooses events, which is reported for a copy
            return
        if leaked := {*re.findall(HIDDEN_VALUE, f"{copy}")} - self._public:
            yield f"the copy leaks {leaked}"
        published = set(own.published)
        if "drops replacements" in own.pipeline.ideas:
            published.discard("replace")
        for key, operations in self._application.operations.items():
            wanted = self._wanted(key, tenant)
            if not operations <= published or (wanted is None and "delete" not in published):
                continue
            found = self._current_part(copy.get(key))
            if found != self._current_part(wanted):
                yield f"the copy of {tenant or 'everybody'} has {found} instead of {wanted}"

    def _wanted(self, key, tenant):
        document = self._application.current.get(key)
        if document is None or not self._own.selects(document):
            return None
        if tenant is not _EVERYBODY and document[self._own.routed] != tenant:
            return None
        return self._own.shown(document)

    def _current_part(self, document):
        """Leave out the fields whose updates aren't published."""
        if document is None:
            return None
        if document.get("auth", {}).get("key") is None:  # an update omits a blanked field
            document = without(document, "auth.key")
        names = set(self._own.watched or document) - {*self._own.ignored}
        return {name: document[name] for name in sorted(names) if name in document}

    def _secrets_shown(self, settings):
        versions = [it for own in self._application.versions.values() for it in own]
        return {*re.findall(HIDDEN_VALUE, f"{[settings.shown(it) for it in versions]}")}

    def _faults_of_change(self, change):
        own = self._own
        if change.operation not in {"read", *own.published}:
            yield "has an operation that isn't listed"
        if change.operation == "delete" and change.document is not None:
            yield "is a delete with a document"
        if any(it is not None and "_id" not in it for it in (change.document, change.pre_image)):
            yield "has an invented document"
        # A lookup may run ahead of its event, so any version's value is right.
        versions = [own.shown(it) for it in self._application.versions[change.key]]
        may_lack_both = own.pre_image == "off" and change.document is None
        if own.header:
            allowed = {it.get(own.header) for it in versions} | ({None} if may_lack_both else set())
            if change.headers.get("X-Field") not in allowed:
                yield f"has the header {change.headers.get('X-Field')}"
        if own.route:
            allowed = {it.get(own.routed, "k:null") for it in versions} | {"k:moved"}
            # An update's document was deleted before the lookup, or only a bucket needs the change.
            is_excused = change.operation == "update" or change.operation not in own.operations
            if may_lack_both and is_excused:
                allowed.add("k:null")
            if own.placeholder != "partition:4" and change.route not in allowed:
                yield "has the wrong subject"

    def _readers_of(self, change):
        if "Mnc-Skip-If" not in change.headers:
            yield _EVERYBODY
        if self._own.placeholder == "tenant" and change.route != "k:moved":
            yield change.route

    def _apply(self, change, copy):
        if change.operation == "delete":
            copy.pop(change.key, None)
        elif change.document is not None:
            copy[change.key] = deepcopy(change.document)
        elif change.key in copy and self._own.full_document == "off":
            for path, value in change.updated.items():
                parent, _, name = path.rpartition(".")
                fields = copy[change.key][parent] if parent else copy[change.key]
                fields[name] = deepcopy(value)

    def _parse(self, message):
        _, _, operation, key, *token = message.subject.split(".")
        address = operation, key_in(key), next(iter(token), None), message.headers
        body = json.loads(message.payload or "null")
        if self._own.payload == "document":
            return _Change(*address, body, None, {})
        parts = ("after", "before") if self._own.payload == "debezium" else (DOCUMENT, PRE_IMAGE)
        documents = [_decoded(body.get(name)) for name in parts]
        updated = _decoded((body.get("updateDescription") or {}).get("updatedFields"))
        return _Change(*address, *documents, updated or {})


def key_in(encoded_id):
    """Return the number in an id such as `i:7`."""
    return int(re.search(r"\d+$", encoded_id)[0])


def _decoded(part):
    """Debezium's envelope has its documents as JSON strings."""
    return json.loads(part) if isinstance(part, str) else part

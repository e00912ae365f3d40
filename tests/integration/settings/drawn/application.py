"""An application that makes seeded writes, and remembers every version of its documents."""

from collections import defaultdict
from copy import deepcopy

from pymongo import DeleteOne, InsertOne, ReplaceOne, UpdateOne

_CHOICES = {
    "status": ["open", "open", "closed"],
    "plan": ["paid", "paid", "free"],
    "region": ["EU", "Us", "apac"],
    "org": ["acme", "globex"],
    "consent": [True, False],
    "seen": range(1000),
}
_FIELDS = (*_CHOICES, "name", "email", "ssn", "card", "auth")

HIDDEN_VALUE = r"secret\d+x"
"""Matches the values of the fields that may be hidden. No two of them are equal."""


class Application:
    """Writes to one collection."""

    def __init__(self, collection, rng):
        self._collection = collection
        self._rng = rng
        self.versions = defaultdict(list)
        """By `_id`, including the last version of a deleted document."""
        self.operations = defaultdict(set)
        """The kinds of write that each document has had."""
        self.current = {}

    def write(self, *, inserts, changes):
        """Insert documents, among other writes."""
        kinds = ["insert"] * inserts
        kinds += self._rng.choices(["update", "replace", "delete"], [16, 1, 3], k=changes)
        self._rng.shuffle(kinds)
        requests = [self._request(kind if self.current else "insert") for kind in kinds]
        self._collection.bulk_write(requests)

    def _request(self, kind):
        key = len(self.versions) if kind == "insert" else self._rng.choice([*self.current])
        self.operations[key].add(kind)
        if kind == "delete":
            del self.current[key]
            return DeleteOne({"_id": key})
        if kind == "update":
            return self._update(key)
        document = {"_id": key, "home": self._collection.name}
        document |= {name: self._value(name) for name in _FIELDS}
        self._remember(document)
        return InsertOne(document) if kind == "insert" else ReplaceOne({"_id": key}, document)

    def _update(self, key):
        document = deepcopy(self.current[key])
        values = {}
        for name in self._rng.sample(_FIELDS, self._rng.choice([1, 1, 2])):
            if name == "auth" and self._rng.random() < 0.5:
                values["auth.key"] = document["auth"]["key"] = self._value("key")
            else:
                values[name] = document[name] = self._value(name)
        self._remember(document)
        return UpdateOne({"_id": key}, {"$set": values})

    def _remember(self, document):
        version = deepcopy(document)
        self.current[version["_id"]] = version
        self.versions[version["_id"]].append(version)

    def _value(self, name):
        if name in _CHOICES:
            return self._rng.choice(_CHOICES[name])
        secret = f"secret{self._rng.getrandbits(48)}x"
        if name == "card":
            return f"{self._rng.randrange(1000, 10000)} {secret}"
        if name == "auth":
            return {"kind": self._rng.choice(["sso", "local"]), "key": secret}
        return secret

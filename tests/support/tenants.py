"""Seeded changes to databases that have the same collection names and ids, as tenants do.

Every document names its own database and collection, and every write leaves a new number in it. So
a lookup that returns another tenant's document, or an older version, changes the bytes of an event.
"""

from itertools import count
from typing import NamedTuple

from bson import Int64, ObjectId
from pymongo import UpdateOne
from pymongo.write_concern import WriteConcern
from tests.support.lookups import IDS

_COLLECTIONS = (230, 30, 15)
"""How many collections each database has. One command of a bulk lookup covers fewer than 200."""

_DOCUMENTS = 4
"""How many ids each collection uses. So few make the changes of one document meet in a reply."""

_COLLATED = {"collation": {"locale": "en", "strength": 2}}
_CLUSTERED = {"clusteredIndex": {"key": {"_id": 1}, "unique": True}}

_NUMBERS = range(_DOCUMENTS)
_WORDS = ("ann", "Bob", "çelik", "")
_ID_FAMILIES = (
    _NUMBERS,
    [Int64(number) for number in _NUMBERS],
    [ObjectId(bytes([number]) * 12) for number in _NUMBERS],
    ("up", "UP", "Up", "uP"),
    IDS,
)


class _Layout(NamedTuple):
    """What the collections with one name have in common."""

    ids: list
    """The document with the first id always exists between two changes."""
    options: dict


class Tenants:
    """Creates three databases, and changes them at random. Writes don't wait for a majority."""

    def __init__(self, client, rng, *, prefix):
        self._rng = rng
        self._client = client
        self._versions = count()
        self._layouts = {
            "numbered": _Layout([*_NUMBERS], {}),
            "collated": _Layout([*_WORDS], _COLLATED),
            "clustered": _Layout([*_NUMBERS], _CLUSTERED),
        }
        while len(self._layouts) < max(_COLLECTIONS):
            name = rng.choice(("users_", "fs.files_", "städte ")) + str(len(self._layouts))
            self._layouts[name] = _Layout(rng.sample(rng.choice(_ID_FAMILIES), _DOCUMENTS), {})
        self.databases = [
            client.get_database(f"{prefix}_{number}", write_concern=WriteConcern(w=1))
            for number in range(len(_COLLECTIONS))
        ]
        self.collections = [
            database[name]
            for database, size in zip(self.databases, _COLLECTIONS, strict=True)
            for name in list(self._layouts)[:size]
        ]
        for collection in self.collections:
            self._create(collection)
        self._ordinary = [it for it in self.collections if it.name != "clustered"]
        shared = set(list(self._layouts)[: min(_COLLECTIONS)])
        self._shared = [it for it in self._ordinary if it.name in shared]

    def update_each_collection(self):
        """Update one document in each collection that isn't clustered."""
        for collection in self._rng.sample(self._ordinary, len(self._ordinary)):
            collection.update_one({"_id": self._layouts[collection.name].ids[0]}, self._update())

    def write(self, times):
        """Make changes that a bulk lookup can handle, mostly where the names are the same."""
        for _ in range(times):
            if self._rng.random() < 0.05:
                self._transact()
            else:
                self._write_one(self._rng.choice(self._rng.choice((self._shared, self._ordinary))))

    def write_burst(self):
        """Update three documents so often that a bulk lookup pays off."""
        for collection in self._rng.sample(self._shared, 3):
            key = {"_id": self._layouts[collection.name].ids[0]}
            collection.bulk_write([UpdateOne(key, self._update()) for _ in range(250)])

    def write_unusual(self):
        """Make each kind of change that a bulk lookup leaves to MongoDB, among ordinary ones."""
        changes = [self._recreate, self._rename_away, self._respell_id, self._update_clustered]
        for change in self._rng.sample(changes, len(changes)):
            change()
            self.write(self._rng.randrange(40))

    def _create(self, collection):
        layout = self._layouts[collection.name]
        collection.database.create_collection(
            collection.name,
            check_exists=False,
            changeStreamPreAndPostImages={"enabled": True},
            **layout.options,
        )
        collection.insert_many(self._document(collection, each) for each in layout.ids)

    def _document(self, collection, document_id):
        return {
            "_id": document_id,
            "home": collection.full_name,
            "version": next(self._versions),
            "value": self._rng.choice(IDS),
        }

    def _update(self):
        changed = {"version": next(self._versions), "is_public": self._rng.random() < 0.7}
        return {"$set": changed}

    def _write_one(self, collection, session=None):
        ids = self._layouts[collection.name].ids
        document_id = self._rng.choice(ids)
        key = {"_id": document_id}
        match self._rng.choice(("update", "update", "update all", "replace", "delete")):
            case "update":
                collection.update_one(key, self._update(), session=session)
            case "update all":
                collection.update_many({}, self._update(), session=session)
            case "replace":
                document = self._document(collection, document_id)
                collection.replace_one(key, document, upsert=True, session=session)
            case "delete":
                collection.delete_one({"_id": self._rng.choice(ids[1:])}, session=session)

    def _transact(self):
        def write(session):
            for collection in self._rng.choices(self._shared, k=6):
                self._write_one(collection, session)

        with self._client.start_session() as session:
            session.with_transaction(write, write_concern=WriteConcern(w=1))

    def _recreate(self):
        collection = self._rng.choice(self._shared)
        collection.update_many({}, self._update())
        collection.drop()
        self._create(collection)

    def _rename_away(self):
        collection = self._rng.choice(self._shared)
        collection.update_many({}, self._update())
        collection.rename("former", dropTarget=True)
        self._create(collection)

    def _respell_id(self):
        """Update a document whose id is equal to that of its successor, but not identical."""
        name, other, usual = self._rng.choice((("numbered", 1.0, 1), ("collated", "BOB", "Bob")))
        collection = self._rng.choice(self.databases)[name]
        for spelling in (other, usual):
            collection.delete_one({"_id": spelling})
            collection.insert_one(self._document(collection, spelling))
            collection.update_one({"_id": spelling}, self._update())

    def _update_clustered(self):
        self._rng.choice(self.databases)["clustered"].update_many({}, self._update())

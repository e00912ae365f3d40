"""What may happen around a connector, and random sequences of it.

A sequence is a function of its seed, and a list that needs no randomness to be played. A step also
makes sense without those before it, so a sequence that fails can be shortened by leaving some out.
"""

import random
from dataclasses import dataclass, replace

WATCHED = ("users", "test")
"""One collection has the database's name, which makes subjects ambiguous."""

_UNWATCHED = "staging"

HOMES = ("test", "office")
"""The databases that MONGO_URI may name. The first one has the collections."""

SELECTIONS = {
    "names": ("test.users", "test.test"),
    "one glob": ("test.use*", "test.test"),
    "globs": ("test.*", "!test.staging"),
    "all databases": ("tes*.*", "!test.staging"),
}
"""Values of MONGO_WATCH_COLLECTIONS, each of which selects the collections in WATCHED."""


# --- time ----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Sleep:
    """Let time pass."""

    seconds: float


@dataclass(frozen=True)
class Calls:
    """Wait until the connector has made `count` calls to the servers, for at most ten seconds.

    The next step runs while the last of these calls is in flight.
    """

    count: int


@dataclass(frozen=True)
class Published:
    """Wait until the streams have stored another batch, but for ten seconds at most.

    The next step comes before the connector has recorded that batch in MongoDB.
    """


# --- the database --------------------------------------------------------------------------------


@dataclass(frozen=True)
class Write:
    """Insert `count` documents with the ids from `first` on, and change those that exist."""

    collection: str
    first: int
    count: int = 1


@dataclass(frozen=True)
class Delete:
    """Delete `count` documents with the ids from `first` on, if they exist."""

    collection: str
    first: int
    count: int = 1


@dataclass(frozen=True)
class Drop:
    """Drop a collection if it exists."""

    collection: str


@dataclass(frozen=True)
class DropDatabase:
    """Drop the database, and with it the checkpoints."""


@dataclass(frozen=True)
class Rename:
    """Rename a collection if it exists, replacing any collection called `target`."""

    collection: str
    target: str


# --- the servers ---------------------------------------------------------------------------------


@dataclass(frozen=True)
class Expire:
    """Let the oplog lose everything but its last seconds."""

    keep_s: int


@dataclass(frozen=True)
class Outage:
    """Make "mongodb" or "nats" unreachable for a while. The next step doesn't wait for its end."""

    server: str
    seconds: float
    is_noticed: bool = True
    """Whether connections to "nats" break. They don't if the stream is on another server."""


@dataclass(frozen=True)
class Slow:
    """Set the latency of each call to a server. The default is one millisecond."""

    call_s: float


class Disaster:
    """A step that changes the servers without the connector's knowledge."""


@dataclass(frozen=True)
class BackUp(Disaster):
    """Save the streams, as `nats stream backup` does."""


@dataclass(frozen=True)
class Restore(Disaster):
    """Stop the connector, and restore the streams from the last backup, if there is one."""


@dataclass(frozen=True)
class LosePower(Disaster):
    """Make the streams lose their last acknowledged messages."""

    messages: int
    is_noticed: bool = True
    """Whether the connector is connected to the failing server, and so gets disconnected."""


@dataclass(frozen=True)
class Promote(Disaster):
    """Stop the connector, and replace the streams by mirrors that lack the last messages."""

    messages: int
    has_markers: bool = False


@dataclass(frozen=True)
class Purge(Disaster):
    """Remove all messages of the streams."""


@dataclass(frozen=True)
class Share(Disaster):
    """Start a second, independent connector.

    `other` names the only thing that it doesn't share: "nats", "mongodb" or "stream".
    """

    other: str


# --- other applications --------------------------------------------------------------------------

FOREIGN_MESSAGES = {
    "cloud event": (
        {"ce-type": "com.shop.welcomed", "ce-id": "9b1deb4d3b7d4bad9bdd2b0d7b3d"},
        b"{}",
    ),
    "id like a token": ({"ce-type": "com.shop.paid", "ce-id": "82FFFFFFFF00000001"}, b"{}"),
    "document": ({}, b'{"_id": {"_data": "FFFFFFFFFFFFFFFFFFFFFFFF"}}'),
    "text": ({}, b"hello"),
}
"""The headers and the payload of each kind of foreign message."""

FOREIGN_FIELDS = {
    "id": {"of": 7},
    "tenant": "a",
    "form": "short",
    "quietSince": 3,
    "store": 5,
    "copied": "yes",
    "rewound": True,
}
"""What a migration may set. Most of the names also occur in the records of mnc."""


@dataclass(frozen=True)
class PublishForeign:
    """Publish one of FOREIGN_MESSAGES on a subject like those of a collection's events."""

    collection: str
    kind: str


@dataclass(frozen=True)
class Migrate:
    """Set one of FOREIGN_FIELDS in every document of the checkpoint collection."""

    field: str


# --- the connector -------------------------------------------------------------------------------


@dataclass(frozen=True)
class Start:
    """Start the connector unless it is already running."""

    stream: str = "cs"
    """NATS_STREAM_NAME."""
    section: str = ""
    """The collection whose section has another stream, if there is one."""
    subject: str = ""
    """NATS_SUBJECT if it isn't the default."""
    snapshots: bool = True
    """Whether MONGO_SNAPSHOT is `when_needed`."""
    home: str = HOMES[0]
    """The database in MONGO_URI, which has the checkpoints."""
    selection: str = "names"
    """The key in SELECTIONS of MONGO_WATCH_COLLECTIONS."""
    has_buckets: bool = False
    """Whether NATS_KV_BUCKET is set. That has no effect here without `snapshots`."""
    cluster: str = "cs"
    """RAFT_CLUSTER_NAME."""


@dataclass(frozen=True)
class Stop:
    """Begin a graceful shutdown. The next step doesn't wait for the connector to exit."""


@dataclass(frozen=True)
class Kill:
    """Kill the connector, without a graceful shutdown."""


# --- commands ------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Pause:
    """Run `mnc pause`."""

    collection: str


@dataclass(frozen=True)
class Resume:
    """Run `mnc resume`."""

    collection: str


@dataclass(frozen=True)
class Rewind:
    """Run `mnc rewind --ago`. A negative time simulates an operator's clock that is ahead."""

    collection: str
    ago_s: int


@dataclass(frozen=True)
class Snapshot:
    """Run `mnc snapshot`."""

    collection: str
    document: int | None = None
    """The id of the only document to publish; None for all."""
    documents_per_s: int | None = None


@dataclass(frozen=True)
class Cancel:
    """Run `mnc snapshot --cancel`."""

    collection: str


@dataclass(frozen=True)
class Forget(Disaster):
    """Stop the connector, and delete the checkpoint of a collection."""

    collection: str


@dataclass(frozen=True)
class RunForget:
    """Run `mnc forget` if the connector runs, and wait until it is done."""

    collection: str


# --- sequences -----------------------------------------------------------------------------------

_SOON_AFTER_COMMANDS = 0.7
"""The probability that the next step interrupts the connector's work on a command."""


def _some(rng):
    return rng.choice(["users", "users", "test"])


_KINDS = {
    lambda rng: Write(
        rng.choice([_some(rng)] * 3 + [_UNWATCHED]), rng.randrange(60), rng.choice([1, 3, 10, 50])
    ): 30,
    lambda rng: Delete(_some(rng), rng.randrange(60), rng.choice([1, 10])): 5,
    lambda rng: Drop(_some(rng)): 2,
    lambda _: DropDatabase(): 1,
    lambda rng: Rename(*rng.sample([*WATCHED, _UNWATCHED], 2)): 4,
    lambda rng: Expire(rng.choice([0, 5, 30])): 3,
    lambda rng: Outage(rng.choice(["mongodb", "nats"]), rng.choice([0.5, 3, 20])): 3,
    lambda rng: Slow(rng.choice([0.001, 0.1, 0.5, 1.5])): 3,
    lambda _: Stop(): 6,
    lambda _: Kill(): 6,
    lambda rng: Pause(_some(rng)): 5,
    lambda rng: Resume(_some(rng)): 5,
    lambda rng: Rewind(_some(rng), rng.choice([1, 5, 20, *[60] * 6, -600])): 12,
    lambda rng: Snapshot(
        _some(rng), rng.choice([None, None, rng.randrange(60)]), rng.choice([None, None, 20])
    ): 9,
    lambda rng: Cancel(_some(rng)): 5,
}
"""A factory for each kind of step, with its relative frequency."""

_DISASTERS = {
    lambda _: BackUp(): 15,
    lambda _: Restore(): 15,
    lambda rng: LosePower(rng.choice([1, 5, 50]), rng.random() < 0.5): 8,
    lambda rng: Promote(rng.choice([0, 1, 5, 50]), rng.random() < 0.3): 6,
    lambda _: Purge(): 3,
    lambda rng: Share(rng.choice(["nats", "mongodb", "stream"])): 10,
    lambda rng: Forget(_some(rng)): 3,
}

_SUBJECTS = (
    "",
    "{stream}.{database}.{collection}.{operation}.{id}",
    "{stream}.{collection}.{partition:8}.{operation}.{id}",
)


def generate_disasters(seed):
    """Return a sequence in which the settings change, and the servers lose something."""
    rng = random.Random(seed)
    snapshots = rng.random() < 0.5
    # Only markers carry positions to another database, so the manual requires the same streams.
    places = [("cs", "", home) for home in HOMES]
    if rng.random() < 0.75:
        places = [(*it, HOMES[0]) for it in [("cs", "")] * 4 + [("payments", ""), ("cs", "users")]]

    def start():
        stream, section, home = rng.choice(places)
        subject = rng.choice([_SUBJECTS[0], *_SUBJECTS])
        return Start(
            stream, section, subject, snapshots=snapshots, home=home, has_buckets=seed % 2 == 0
        )

    kinds = _KINDS | _DISASTERS
    steps = [Write(_some(rng), 0, rng.randrange(1, 60)), start(), Sleep(5)]
    for _ in range(rng.randrange(4, 16)):
        (make,) = rng.choices(list(kinds), list(kinds.values()))
        step = make(rng)
        steps += [step, *_wait(rng, after=steps[-1])]
        if isinstance(step, Forget):
            # As in the manual: nothing else changes until the collection has started again.
            steps.append(next(it for it in reversed(steps) if isinstance(it, Start)))
        elif isinstance(steps[-1], Stop | Kill | Restore | Promote) or rng.random() < 0.1:
            steps += [Stop(), *_wait(rng, after=steps[-1]), start()]
    if any(isinstance(it, Promote) for it in steps):
        # A mirror may lack the marker that records the event format, so the manual requires the
        # same subjects.
        steps = [replace(it, subject="") if isinstance(it, Start) else it for it in steps]
    if any(isinstance(it, Forget) for it in steps):
        # Markers without a change match either MongoDB.
        steps = [it for it in steps if it != Share("mongodb")]
    if any(isinstance(it, Promote | Purge) for it in steps):  # no marker leads to another database
        steps = [replace(it, home=HOMES[0]) if isinstance(it, Start) else it for it in steps]
    return steps


def generate_neighbours(seed):
    """Return a sequence with foreign messages and fields, in which settings change in pairs."""
    rng = random.Random(seed)
    # Only markers carry positions to another database, so the streams then stay the same.
    choices = {"subject": _SUBJECTS, "home": HOMES}
    if rng.random() < 0.75:
        choices = {"subject": _SUBJECTS, "stream": ("cs", "payments"), "section": ("", "users")}
    start = Start(snapshots=rng.random() < 0.5)
    kinds = _KINDS | {
        lambda rng: PublishForeign(_some(rng), rng.choice([*FOREIGN_MESSAGES])): 25,
        lambda rng: Migrate(rng.choice([*FOREIGN_FIELDS])): 15,
        lambda rng: LosePower(rng.choice([1, 5]), rng.random() < 0.5): 3,
        lambda rng: RunForget(_some(rng)): 5,
    }
    steps = [Write(_some(rng), 0, rng.randrange(1, 60)), start, Sleep(5)]
    for _ in range(rng.randrange(4, 16)):
        (make,) = rng.choices(list(kinds), list(kinds.values()))
        step = make(rng)
        steps += [step, *_wait(rng, after=step)]
        if isinstance(step, Stop | Kill) or rng.random() < 0.2:
            for name in rng.sample([*choices], 2):
                others = [it for it in choices[name] if it != getattr(start, name)]
                start = replace(start, **{name: rng.choice(others)})
            steps += [Stop(), *_wait(rng, after=step), start]
    return steps


_SETTINGS_OF_MOVES = {
    "stream": ("cs", "payments"),
    "section": ("", "users"),
    "home": HOMES,
    "selection": tuple(SELECTIONS),
    "subject": _SUBJECTS,
    "has_buckets": (False, True),
}

_MOVES = {
    ("home",): 6,
    ("stream",): 2,
    ("selection",): 2,
    ("stream", "home"): 6,
    ("section", "home"): 1,
    ("stream", "selection"): 2,
    ("home", "selection"): 2,
    ("stream", "home", "selection"): 3,
    ("subject",): 1,
    ("has_buckets",): 1,
}
"""The settings that change together, with the frequency of each combination."""


def generate_moves(seed):
    """Return a sequence in which the stream, the checkpoint collection and the globs change.

    Several of them often change at once, or change back, while a command is being carried out or
    after a collection was dropped and retired.
    """
    rng = random.Random(seed)
    start = Start(
        snapshots=rng.random() < 0.35,
        selection=rng.choice([*SELECTIONS]),
        has_buckets=rng.random() < 0.7,
    )
    steps = [Write(name, 0, rng.randrange(1, 9)) for name in WATCHED if rng.random() < 0.8]
    steps += [start, Sleep(5), Write("users", 0, 2), Sleep(1)]
    previous = None
    for _ in range(rng.randrange(2, 5)):
        for _ in range(rng.randrange(3)):
            (make,) = rng.choices(list(_KINDS), list(_KINDS.values()))
            if not isinstance(step := make(rng), Stop | Kill):
                steps += [step, *_wait(rng, after=step)]
        steps += _end_before_move(rng)
        if rng.random() < 0.8:
            steps += [Write(name, rng.randrange(9)) for name in rng.choice([WATCHED, ["users"]])]
        returns = previous is not None and rng.random() < 0.2
        previous, start = start, previous if returns else _move(rng, start)
        steps += [start, rng.choice([Sleep(5)] * 3 + [Calls(rng.randrange(1, 60))])]
        if rng.random() < (0.6 if start.stream == previous.stream else 0.15):  # a rollback
            previous, start = start, previous
            steps += [Stop(), start, Sleep(5)]
    return steps


def _end_before_move(rng):
    """Return steps that end the connector, and leave something for the next start to find."""
    name, end = _some(rng), rng.choice([Stop(), Kill()])
    return rng.choice(
        [
            [end],
            [Pause(name), Sleep(5), end],
            [Resume(name), *_wait(rng, after=Resume(name)), end],
            [Drop(name), Sleep(rng.choice([1, 17, 22, 45])), end],
            [Drop(name), Sleep(45), Write(name, 0, 3), *_wait(rng, after=None), end],
            [Rewind(name, 60), Published(), Kill()],
            [Rewind("users", 60), Published(), Kill()],
            [Snapshot(name), Published(), Kill()],
        ]
    )


def _move(rng, start):
    (names,) = rng.choices(list(_MOVES), list(_MOVES.values()))
    for name in names:
        others = [it for it in _SETTINGS_OF_MOVES[name] if it != getattr(start, name)]
        start = replace(start, **{name: rng.choice(others)})
    return start


def generate(seed):
    """Return the sequence of a seed."""
    rng = random.Random(seed)
    steps = [Write(_some(rng), 0, rng.randrange(1, 60)), _start(rng)]
    if rng.random() < 0.3:
        steps.append(Slow(rng.choice([0.1, 0.5, 1.5])))
    for _ in range(rng.randrange(3, 13)):
        steps += _wait(rng, after=steps[-1])
        (make,) = rng.choices(list(_KINDS), list(_KINDS.values()))
        steps.append(make(rng))
        if isinstance(steps[-1], Stop | Kill) and rng.random() < 0.8:
            steps += [*_wait(rng, after=steps[-1]), _start(rng)]
    return [replace(it, has_buckets=seed % 2 == 0) if isinstance(it, Start) else it for it in steps]


GENERATORS = {
    "commands": generate,
    "disasters": generate_disasters,
    "neighbours": generate_neighbours,
    "moves": generate_moves,
}
"""The kinds of random sequences, by their names in `replay --kind`."""


def _start(rng):
    others = Start(stream="payments"), Start(section="users")
    return rng.choice(others) if rng.random() < 0.2 else Start()


def _wait(rng, *, after):
    """Return what to wait for before the next step."""
    is_busy = isinstance(after, Pause | Resume | Rewind | Snapshot | Cancel)
    if rng.random() < (_SOON_AFTER_COMMANDS if is_busy else 0.3):
        return [Calls(rng.randrange(1, rng.choice([10, 40])))]
    return rng.choice([[], [Sleep(rng.choice([0.1, 1, 4, 12, 35]))]])

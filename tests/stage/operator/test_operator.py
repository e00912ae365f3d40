"""The documented guarantees hold through sequences of commands, faults and changed settings."""

import pytest
from tests.stage.operator.player import play
from tests.stage.operator.steps import (
    GENERATORS,
    BackUp,
    Calls,
    Cancel,
    Drop,
    DropDatabase,
    Expire,
    Forget,
    Kill,
    LosePower,
    Pause,
    Promote,
    Purge,
    Rename,
    Restore,
    Resume,
    Rewind,
    Share,
    Sleep,
    Slow,
    Snapshot,
    Start,
    Stop,
    Write,
)
from tests.support.soak import seeds

_PLAIN = Start(snapshots=False)
_BEGIN = (_PLAIN, Sleep(4), Write("users", 0, 3), Sleep(4))
_RESTART = (Stop(), Sleep(2), Write("users", 5), Sleep(4), _PLAIN, Sleep(5))
_WITH_SNAPSHOTS = (Start(), Sleep(4), Write("users", 0, 30), Write("staging", 0, 10), Sleep(4))
_WITH_BUCKETS = (Start(has_buckets=True), Sleep(4), Write("users", 0, 3), Sleep(4))
_BY_DATABASE = "{stream}.{database}.{collection}.{operation}.{id}"
_BY_PARTITION = "{stream}.{collection}.{partition:8}.{operation}.{id}"

_SEQUENCES = {
    "the stream is restored from a backup": (
        *(*_BEGIN, BackUp(), Write("users", 5, 3), Sleep(4), Restore()),
    ),
    "the backup is older than a collection": (
        *(Start(section="test", snapshots=False), Sleep(4), Write("users", 0, 3), Sleep(4)),
        *(BackUp(), Stop(), _PLAIN, Sleep(4), Write("test", 0, 5), Sleep(4), Restore()),
    ),
    **{
        f"the backup is older than a collection and its snapshot of {what}": (
            *(Write("test", 0, 5), Start(section="test", snapshots=False), Sleep(4)),
            *(Write("users", 0, 3), Sleep(4), BackUp(), Stop(), _PLAIN, Sleep(4)),
            *(Snapshot("test", document), Sleep(40), Restore()),
        )
        for what, document in (("all documents", None), ("one document", 2))
    },
    "the backup is older than a snapshot": (
        *(Write("users", 0, 5), *_BEGIN, BackUp(), Snapshot("users"), Sleep(40), Restore()),
    ),
    "nats-server loses power": (*_BEGIN, Write("users", 5, 3), Sleep(40), LosePower(3)),
    "another server loses power, which has the stream": (
        *(*_BEGIN, Write("users", 5, 3), Sleep(40), LosePower(3, is_noticed=False)),
    ),
    "a mirror without position markers is promoted": (
        *(*_BEGIN, Write("users", 5, 3), Sleep(4), Promote(5)),
    ),
    "a mirror without markers ends with a rename that a rewind has published again": (
        *(*_BEGIN, Rename("users", "staging"), Rewind("users", 60), Sleep(4), Promote(1)),
    ),
    "the stream is purged": (*_BEGIN, Purge(), Write("users", 5, 3), Sleep(4), Stop(), _PLAIN),
    "another connector publishes the same MongoDB to another NATS": (
        *(*_BEGIN, Share("nats"), Sleep(4), *(*_RESTART, Write("users", 9), Sleep(4)) * 4),
    ),
    "another MongoDB has the same collection, and the same stream": (
        *(Start(), Sleep(4), Write("users", 0, 3), Write("test", 0, 3), Sleep(4)),
        *(Share("mongodb"), Sleep(4), Write("users", 5, 5), Sleep(40)),
    ),
    "the collection moves, and another connector publishes it, too": (
        *(*_BEGIN, Share("stream"), Sleep(4), Stop(), Sleep(2), Write("users", 5, 5)),
        *(Sleep(40), Start("payments", snapshots=False), Sleep(5)),
    ),
    "the collection is paused, and moves": (
        *(*_WITH_SNAPSHOTS, Pause("users"), Sleep(10), Stop(), Start("payments"), Sleep(4)),
        *(Write("users", 0, 3), Sleep(4)),
    ),
    "subjects change while a collection is paused": (
        *(Start(subject=_BY_DATABASE), Sleep(4), Write("test", 0, 3), Sleep(4), Pause("test")),
        *(Sleep(9), Write("test", 5, 4), Write("users", 0, 3), Sleep(4), Stop()),
        *(Start(subject=_BY_PARTITION), Sleep(4)),
    ),
    "a snapshot is cancelled before a rename": (
        *(*_WITH_SNAPSHOTS, Snapshot("users", None, 20), Sleep(4), Cancel("users")),
        *(Rename("staging", "users"), Sleep(9)),
    ),
    "no snapshot is cancelled before a rename": (
        *(*_WITH_SNAPSHOTS, Cancel("users"), Rename("staging", "users"), Sleep(9)),
    ),
    "the stream forgets a rewind that has just begun": (
        *(*_BEGIN, Rewind("users", 60), Sleep(0.1), Write("users", 0), Calls(24), Kill()),
        LosePower(5),
    ),
    "the stream forgets a snapshot, and the end of the one before": (
        *(Write("users", 0, 30), _PLAIN, Sleep(12), Snapshot("users"), Sleep(4)),
        *(Snapshot("users"), Calls(30), LosePower(50)),
    ),
    "another server loses power, and a busy collection goes on at once": (
        *(Write("users", 0, 41), Start(), Sleep(1), Write("test", 0), Sleep(12)),
        *(LosePower(50, is_noticed=False), Write("users", 0)),
    ),
    "nats-server loses a completed rewind while a snapshot keeps its command waiting": (
        *(Start(), Sleep(5), Write("users", 0), Slow(0.5), Rewind("users", 60), Calls(7)),
        *(Rewind("users", 1), Snapshot("users"), Calls(15), Sleep(4), LosePower(5)),
    ),
    "a collection moves, and the oplog has lost its position": (
        *(*_BEGIN, Write("users", 0), Stop(), Start(section="users", snapshots=False), Expire(0)),
    ),
    "nats-server loses power twice, the first time within a batch": (
        *(*_BEGIN, Write("users", 0, 5), Sleep(1), Kill(), LosePower(1), _PLAIN, Sleep(2)),
        LosePower(2),
    ),
    "subjects change after a rename whose marker is lost": (
        *(Write("users", 0), Start(subject=_BY_DATABASE), Sleep(4), Rename("users", "staging")),
        *(Sleep(0.1), LosePower(1), Stop(), Start()),
    ),
    "another MongoDB has a change at the same time": (
        *(*_BEGIN, Rename("users", "test"), Sleep(4), Share("mongodb"), Write("test", 0)),
        *(Calls(29), Write("test", 0)),
    ),
    "the database is dropped right after a rewind was requested": (
        *(*_BEGIN, Rewind("users", 60), Calls(3), DropDatabase()),
    ),
    "the stream forgets a snapshot of some documents": (
        *(Start(section="users", snapshots=False), Sleep(5), Write("test", 0, 10), Sleep(4)),
        *(Snapshot("test", 2), Calls(8), Calls(8), LosePower(5)),
    ),
    "the stream forgets the end of a snapshot of some documents, and a pause follows": (
        *(Start(), Sleep(5), Snapshot("users", 3), Calls(4), Sleep(1), LosePower(1)),
        Pause("users"),
    ),
    "subjects change, and the stream forgets what was published then": (
        *(Start(section="users", subject=_BY_DATABASE, snapshots=False), Sleep(0.1)),
        *(DropDatabase(), Sleep(12), Stop()),
        *(Start(section="users", subject=_BY_PARTITION, snapshots=False), Write("users", 0)),
        *(Sleep(12), LosePower(5, is_noticed=False)),
    ),
    "nats-server loses power again while a slow collection is looked up": (
        *(Start(subject=_BY_DATABASE, snapshots=False), Sleep(5), Write("users", 0, 50)),
        *(DropDatabase(), Sleep(0.1), Slow(1.5), LosePower(50), Sleep(12), LosePower(1)),
        Sleep(4),
    ),
    "a forgotten collection moves, and comes back": (
        *(Write("users", 0), Start(section="users", snapshots=False), Sleep(4), Forget("users")),
        *(_PLAIN, Drop("users"), Stop(), Start("payments", snapshots=False)),
    ),
    "MONGO_URI names another database, and then the first one again": (
        *(*_BEGIN, Stop(), Start(snapshots=False, home="office"), Write("users", 3), Sleep(4)),
        *_RESTART,
    ),
    "a change comes right after a slow snapshot, and a crash must not end that once more": (
        *(Write("test", 0, 1), Start(), Sleep(35), Snapshot("users", None, 20), Slow(1.5)),
        *(Stop(), Start(), Write("users", 0, 1), Sleep(35), Kill()),
    ),
    "only the target's message of a rename is stored, under a subject that fits the source": (
        *(Write("test", 0), _PLAIN, Sleep(4), Pause("test"), Sleep(4), Stop()),
        *(Start(subject=_BY_DATABASE, snapshots=False), Rename("test", "users"), Sleep(4), Stop()),
        *(Start(subject=_BY_PARTITION, snapshots=False), Sleep(4)),
    ),
    "the stream loses a whole snapshot of some documents": (
        *(Write("users", 0, 20), *_BEGIN, BackUp(), Snapshot("users", 11), Sleep(40), Restore()),
    ),
    "the stream loses two snapshots of some documents, and a change between them": (
        *(Write("users", 0, 20), *_BEGIN, BackUp(), Snapshot("users", 11), Sleep(9)),
        *(Write("users", 0), Snapshot("users", 12), Sleep(40), Restore()),
    ),
    "the stream loses a snapshot of some documents twice": (
        *(Write("users", 0, 20), *_BEGIN, BackUp(), Snapshot("users", 11), Sleep(40), Restore()),
        *(_PLAIN, Sleep(40), Restore()),
    ),
    "the database is dropped while a paused collection moves": (
        *(*_WITH_SNAPSHOTS, Pause("users"), Sleep(9), Stop(), Start("payments"), DropDatabase()),
        Sleep(4),
    ),
    "the database is dropped while a paused collection returns to its first stream": (
        *(*_BEGIN, Stop(), Start("payments", snapshots=False), Write("users", 5), Sleep(4)),
        *(Pause("users"), Sleep(9), Stop(), Sleep(1), Write("users", 6), DropDatabase(), _PLAIN),
        Sleep(4),
    ),
    "a request to resume stays behind in a database, and a later pause returns there": (
        *(*_BEGIN, Pause("users"), Sleep(9), Stop(), Sleep(1), Resume("users")),
        *(Start(snapshots=False, home="office"), Sleep(4), Pause("users"), Sleep(9), *_RESTART),
    ),
    **{
        f"a rewind begins {calls} calls before the database changes, and then that changes back": (
            *(*_BEGIN, Stop(), Sleep(1), Rewind("users", 60), _PLAIN, Calls(calls), Kill()),
            *(Start(snapshots=False, home="office"), Sleep(4), *_RESTART),
        )
        for calls in range(6, 16)
    },
    "a paused collection returns to its first stream": (
        *(*_BEGIN, Stop(), Start("payments", snapshots=False), Sleep(4), Pause("users"), Sleep(9)),
        *_RESTART,
    ),
    **{
        f"a collection is resumed {calls} calls after it moved without its checkpoints": (
            *(*_BEGIN, Pause("users"), Sleep(9), Write("users", 5), Stop(), Sleep(1)),
            *(DropDatabase(), Start("payments", snapshots=False), Calls(calls)),
        )
        for calls in range(10, 24)
    },
    "a paused collection gets another stream and other checkpoints at once": (
        *(*_BEGIN, Pause("users"), Sleep(9), Stop(), Write("users", 5)),
        *(Start("payments", snapshots=False, home="office"), Sleep(9)),
    ),
    "a collection is paused as it returns to a stream, and leaves without its checkpoints": (
        *(_PLAIN, Sleep(1), Stop(), Start("payments", snapshots=False), Sleep(4), Stop(), _PLAIN),
        *(Pause("users"), Sleep(10), DropDatabase(), Stop(), Start("payments", snapshots=False)),
        Sleep(4),
    ),
    "a collection is resumed before it has adopted the pause from another database": (
        *(*_BEGIN, Stop(), Start(snapshots=False, home="office"), Sleep(4), Pause("users")),
        *(Sleep(9), Stop(), Sleep(1), _PLAIN),
    ),
    "a bucket keeps its generation across a pause and a crash": (
        *(*_WITH_BUCKETS, Pause("users"), Sleep(9), Kill(), Start(has_buckets=True), Sleep(4)),
    ),
    "a bucket gets a new generation with other subjects": (
        *(*_WITH_BUCKETS, Stop(), Start(subject=_BY_PARTITION, has_buckets=True), Sleep(4)),
    ),
    "a bucket gets a new generation after its stream is restored": (
        *(*_WITH_BUCKETS, BackUp(), Write("users", 5, 3), Sleep(40), Restore()),
    ),
    "a released collection is recreated while the stream and the globs change": (
        *(Start(snapshots=False, selection="globs"), Sleep(4), Write("users", 0, 3), Drop("users")),
        *(Sleep(45), Stop(), Write("users", 0, 3)),
        Start("payments", snapshots=False, selection="all databases"),
    ),
    "a collection is recreated just after its release, and then listed by name": (
        *(Write("users", 0), Start(selection="globs"), Sleep(5), Drop("users"), Sleep(22)),
        *(Kill(), Write("users", 0), Start()),
    ),
    "a collection is forgotten": (
        *(*_BEGIN, Forget("users"), Write("users", 0, 30), _PLAIN, Sleep(9)),
    ),
}


@pytest.mark.parametrize("steps", _SEQUENCES.values(), ids=_SEQUENCES)
def test_scripted_fault_scenarios_keep_the_delivery_guarantees(steps):
    """Each change is stored once and in order, and commands such as `mnc pause` are honoured.

    The scenarios include restored backups, power losses, changed settings and a second connector.
    """
    assert not play(steps)


_AT_ONCE = 5


@pytest.mark.parametrize("kind", GENERATORS)
@pytest.mark.parametrize("seed", seeds(2, soak=2000))
def test_random_commands_and_faults_keep_the_delivery_guarantees(seed, kind):
    """Each change is stored once, sinks match MongoDB, and no command reports success early."""
    broken = {}
    for each in range(seed * _AT_ONCE, (seed + 1) * _AT_ONCE):
        if found := play(GENERATORS[kind](each)):
            broken[f"python -m tests.stage.operator.replay {each} --kind {kind} --shorten"] = found
    assert not broken

"""What the manual promises, checked against MongoDB and the streams.

`Promises` records the operators' commands and their results. Violations are collected in `broken`.
"""

from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime

from tests.fakes.values import DATABASE
from tests.stage.operator.buckets import Generations
from tests.stage.operator.consumer import copy_of, messages_of
from tests.stage.operator.steps import WATCHED, Cancel, Pause, Rewind, Snapshot
from tests.stage.process import OWN_STREAM

from mnc import model
from mnc.model import ClusterTime, ResumeToken

_OWN = ("cs", OWN_STREAM)
"""The streams that no other connector has."""


@dataclass(eq=False, kw_only=True)
class Command:
    """A command that was accepted."""

    step: object
    stream: str
    """The collection's stream at that time."""
    asked: int
    """The last message of the stream at that time."""
    began_at: ClusterTime
    asked_at: ClusterTime
    """When the command was run, and when it was accepted."""
    documents: dict
    """The collection's documents at that time, if the command has to publish them."""
    done: int | None = None
    """The last message when the command reported completion; None until then."""
    is_open: bool = True
    """Whether the command is still pending."""
    is_left_behind: bool = False
    """Whether it was pending when MONGO_URI switched databases, so it can't be cancelled."""
    lacking: set = field(default_factory=set)
    """The changes or documents that were missing when the command reported completion."""

    def __str__(self):
        return f"{type(self.step).__name__} of {self.step.collection}"


class Promises:
    """Checks the promises for one sequence."""

    def __init__(self, servers):
        self.broken = []
        self._source = servers.source
        self._streams = servers.streams
        self.generations = Generations(servers.streams)
        self._may_rebuild = set()
        """The collections whose buckets may be rebuilt because they were forgotten."""
        self._may_skip = set()
        """The collections that may skip changes after a warning; see `move_without_marker`."""
        self._dropped_while_moving = set()
        self._abandoned = set()
        """The collections that have left a stream before they had a marker there."""
        self._left_retired = set()
        """The collections that have moved after a retirement; see `move_after_retirement`."""
        self._first_start = None
        """MongoDB's time when the connector first started. Earlier changes aren't owed."""
        self._commands = []
        self._paused = {}
        """How many messages each paused collection has."""

        self._excused = {name: set() for name in self._streams}
        """For each stream, the changes that may be missing from it."""
        self._is_purged = False
        self.has_harm = False
        """Whether a stream may have lost something after the collection has left it."""
        self._takes_snapshots = True
        self._unwanted = {name: set() for name in WATCHED}
        """For each collection, the changes between forgetting it and starting it again."""
        self.forgotten = {}
        """The time at which each collection was forgotten, until it starts again."""
        self._suspected = set()
        self.is_shared = False
        """Whether another connector writes the same checkpoints, of which the log warns."""
        self._is_dropped = False
        """Whether the checkpoints were lost, which leaves only the markers to record pauses."""

    # --- what others do --------------------------------------------------------------------------

    def purge(self):
        """Note that the streams are purged."""
        self._is_purged = True
        for name in WATCHED:
            for excused in self._excused.values():
                excused |= {_token(it).data for it in self._source.changes(name)}

    def forget(self, name):
        """Note that a collection's checkpoint is deleted, together with its pending requests."""
        for command in self._commands:
            if command.step.collection == name:
                command.is_open, command.done = False, None
        for stream in self._streams:
            self._excused[stream] |= {_token(it).data for it in self._source.changes(name)}
        self.forgotten[name] = self._source.now
        self._may_rebuild.add(name)
        self.forget_pause(name)

    def suspect_data_loss(self):
        """Note that nothing is left by which mnc could know which collections are forgotten."""
        self._suspected |= self.forgotten.keys()
        for unwanted in self._unwanted.values():
            unwanted.clear()

    def lose_markers(self, stream_of):
        """Note that all markers are gone.

        A collection's stream looks new if its messages came later than the last change. After a
        database was dropped, the checkpoints don't record where the collection began.
        """
        self.suspect_data_loss()
        for name in WATCHED:
            last_s = max(
                (_token(it).cluster_time.seconds for it in self._source.changes(name)), default=0
            )
            if self._is_dropped or all(
                it.stored_at_s > last_s for it in self._streams[stream_of(name)].messages
            ):
                self.purge()

    def drop(self):
        """Note that the checkpoints are dropped with their database, or left behind in it."""
        self.suspect_data_loss()
        self._is_dropped = True
        self.generations.leave_checkpoints()
        if self.has_harm:
            self._paused.clear()

    def start(self, *, takes_snapshots, moved):
        """Note how the connector is started, and which collections have another stream now."""
        self._takes_snapshots &= takes_snapshots
        self._first_start = self._first_start or self._source.now
        for name, since in self.forgotten.items():
            tokens = [_token(it) for it in self._source.changes(name)]
            meanwhile = {it.data for it in tokens if it.cluster_time > since}
            if name not in moved | self._suspected:  # or it was forgotten in the other one
                self._unwanted[name] |= meanwhile
            for stream in self._streams:
                self._excused[stream] |= meanwhile
        self.forgotten.clear()
        self._suspected.clear()

    def move_without_marker(self, name):
        """Note that a collection moves without its checkpoints, and without a usable marker.

        The marker was retired, or was never written. The collection begins like a new one: with a
        snapshot, or with a warning that names the period whose changes it may skip.
        """
        self._may_skip.add(name)

    def abandon_move(self, name):
        """Note that a move without the checkpoints is reverted before it has written a marker.

        A second attempt may skip changes, after the warning `position.found_elsewhere`.
        """
        self._abandoned.add(name)

    def drop_while_moving(self, name):
        """Note that a collection is gone before discovery has found it after a move.

        Nothing looks for its marker. It may skip all changes before `discovery.uncertain`, whose
        remedy publishes them however old they are.
        """
        self._dropped_while_moving.add(name)

    def drop_database_after_retirement(self, name):
        """Note that the database was just dropped, which a retired collection doesn't publish."""
        *_, dropped, _invalidate = self._source.changes(name)
        for excused in self._excused.values():
            excused.add(_token(dropped).data)

    def move_after_retirement(self, name):
        """Note that a retired collection moves.

        If it returns, it is new to its earlier stream, which doesn't get the changes in between.
        """
        self._left_retired.add(name)

    def shrink(self):
        """Note that streams have lost messages, or have earlier ones again."""
        self.has_harm = True
        if self._is_dropped:
            self._paused.clear()
        self._paused = {name: self._count(name) for name in self._paused}
        for command in self._commands:
            command.asked = min(command.asked, self._last_before(command.step, command.stream))

    # --- commands --------------------------------------------------------------------------------

    def accept(self, step, stream, *, began_at):
        """Note that a command was accepted, which was run at `began_at`."""
        command = Command(
            step=step,
            stream=stream,
            asked=self._last_before(step, stream),
            began_at=began_at,
            asked_at=self._source.now,
            documents=self._owed_documents(step, stream),
        )
        self._commands.append(command)
        return command

    def _owed_documents(self, step, stream):
        """Return a command's `documents`.

        Changing the speed of a snapshot doesn't extend it: what was written since it began follows
        as changes.
        """
        documents = dict(self._source.documents[step.collection])
        found = self._streams[stream].position(step.collection)
        running = found and found.position.backfill
        is_whole = isinstance(running, model.Snapshot) and not running.where
        if is_whole and isinstance(step, Snapshot) and step.documents_per_s is not None:
            return {key: it for key, it in documents.items() if it["written"] <= running.since.data}
        return documents

    def _last_before(self, step, stream):
        """Return the last message before those that a command publishes."""
        if isinstance(step, Snapshot) and (step.documents_per_s is not None or self.has_harm):
            begun = self._begun(step.collection, stream)
            if begun is not None:
                return begun  # it only changes the speed, or a later one has done so
        return self._last(stream)

    def _begun(self, name, stream):
        """Return the first message of the snapshot in progress."""
        begun = None
        for it in self._messages(name, stream):
            if it.operation in {"snapshotBegin", "snapshotEnd"}:
                begun = it.seq if it.operation == "snapshotBegin" else None
        return begun

    @property
    def open(self):
        """The pending commands."""
        return [it for it in self._commands if it.is_open]

    @property
    def open_pauses(self):
        """The pending `mnc pause` commands."""
        return [it for it in self.open if isinstance(it.step, Pause)]

    def check_pauses(self):
        """Check that each pause was confirmed, before the collections are resumed."""
        self.broken += [f"{it} isn't carried out" for it in self.open_pauses]

    def answer(self, command):
        """Note that a command has reported completion, and what it has not published yet."""
        command.is_open, command.done = False, self._last(command.stream)
        if isinstance(command.step, Pause):
            self._paused[command.step.collection] = self._count(command.step.collection)
        command.lacking = self._lacking(command)

    def resume(self, name):
        """Check that a collection has published nothing while it was paused."""
        if name in self._paused and (more := self._count(name) - self._paused.pop(name)) > 0:
            self.broken.append(f"{name} published {more} messages while it was paused")

    def forget_pause(self, name):
        """Note that a collection isn't paused, or not in its present stream."""
        self._paused.pop(name, None)

    def _lacking(self, command):
        """Return what a command had to publish and hasn't: changes, or documents."""
        name, stream = command.step.collection, command.stream
        messages = [it for it in self._messages(name, stream) if it.seq > command.asked]
        match command.step:
            case Rewind(ago_s=ago_s) if not self._is_purged:
                published = {it.change for it in messages}
                since_s = command.asked_at.seconds - ago_s
                return {it.data for it in self._rewound(command, since_s)} - published
            case Snapshot(document=document) if not self._is_purged:
                published = {it.document for it in messages}
                return {
                    str(number)
                    for number, it in self._source.documents[name].items()
                    if document in (None, number) and command.documents.get(number) is it
                } - published
        return set()

    def _was_early(self, command, logs):
        """Return whether a command reported completion before it had published everything.

        A stream may have lost messages just before the answer. And changes that a collection
        repeats after a warning follow by themselves, like those that were never published.
        """
        repeated = _repeated(command.step.collection, logs)
        is_rewind = isinstance(command.step, Rewind)
        lacking = [it for it in command.lacking if not (is_rewind and _is_in(repeated, it))]
        return bool(lacking) and not self.has_harm

    def _has_forgotten(self, command, stream_of):
        """Return whether documents of a snapshot aren't in its stream at all."""
        is_current = command.stream == stream_of(command.step.collection)
        is_done = isinstance(command.step, Snapshot) and command.done is not None
        cancels = self._of(Cancel, command.step.collection, command.stream)
        is_cancelled = any(it.asked_at > command.asked_at for it in cancels)
        if not (is_current and is_done) or is_cancelled or self._is_purged:
            return False
        command.asked = 0
        return bool(self._lacking(command))

    def _rewound(self, command, since_s):
        """Yield the changes since a time, up to the command.

        Changes that were never published are left out, because normal capture delivers them.
        """
        name, stream = command.step.collection, command.stream
        reached = max(self._changes(name, stream), default="")
        for change in self._source.changes(name):
            token = _token(change)
            if since_s <= token.cluster_time.seconds and token.cluster_time <= command.asked_at:
                if change["operationType"] != "invalidate" and token.data <= reached:
                    yield token
                if change.get("to", {}).get("coll") == name:
                    return  # a snapshot takes its place

    # --- the end ---------------------------------------------------------------------------------

    def check_end(self, states, stream_of, logs):
        """Check what must be true once everything was left alone for a while.

        `states` has the collections that don't capture, `stream_of` returns where a collection is
        published now, and `logs` are those of the connector.
        """
        self.broken += [f"{name} doesn't capture: {state}" for name, state in states.items()]
        for command in self._commands:
            if command.is_open:
                self.broken.append(f"{command} isn't carried out")
            elif self.has_harm and command.stream != stream_of(command.step.collection):
                pass  # mnc can't detect losses in a stream that the collection has left
            elif never := command.lacking & self._lacking(command):
                self.broken.append(f"{command} has left out {len(never)}")
            elif self._was_early(command, logs):
                self.broken.append(f"{command} says too early that it is done")
            elif self._has_forgotten(command, stream_of):
                self.broken.append(f"a stream has forgotten what {command} has published")
        for name in WATCHED:
            if self._takes_snapshots and not self._is_purged:
                self._check_copy(name, stream_of(name))
            self._check_generation(name, stream_of(name))
            self._check_moves(name, self._skipped(name, logs))
            if published := self._unwanted[name].intersection(
                it for stream in _OWN for it in self._changes(name, stream)
            ):
                self.broken.append(f"{len(published)} changes of {name} came, which was forgotten")
            skipped, repeated = self._skipped(name, logs), _repeated(name, logs)
            for stream in self._streams:
                is_current = stream == stream_of(name)
                self._check_changes(name, stream, skipped, repeated, is_current=is_current)
                self._check_enclosed(name, stream, repeated)
                self._check_requested(name, stream, is_retired=name in retired(logs))

    def check_ready(self, stream_of, logs, *, unknown):
        """Check that each collection's last change is published, given that all lanes are ready.

        The `unknown` collections don't exist, so discovery can't have found them.
        """
        for name in sorted({*WATCHED} - unknown):
            stream = stream_of(name)
            owed = self._owed(name, stream, self._skipped(name, logs))
            if max(owed, default="") not in {"", *self._changes(name, stream)}:
                self.broken.append(f"{name} looks ready without its last change")

    def check_retired(self, tracked):
        """Check that no dropped collection of a glob is `tracked` by a lane or a checkpoint."""
        self.broken += [f"{name} isn't retired" for name in sorted(tracked)]

    def _skipped(self, name, logs):
        """Return the periods, in seconds, whose changes may be missing.

        A warning names each of them, unless a snapshot has taken the place of the changes.
        """
        periods, searches = list(_renewed(name, logs)), _periods(logs, "discovery.uncertain")
        if name in self._may_skip or name in retired(logs):
            periods += _periods(logs, "position.uncertain", name, effect="skipped")
        if name in self._may_skip:
            periods += searches
        if name in self._may_skip and self._takes_snapshots:
            messages = [it for stream in _OWN for it in self._messages(name, stream)]
            begun = [it.change for it in messages if it.operation == "snapshotBegin"]
            periods += [range(ResumeToken(it).cluster_time.seconds + 1) for it in begun]
        if name in self._abandoned:
            firsts = [self._streams[it].first_markers.get(name) for it in _OWN]
            last_s = max((it.position.token.cluster_time.seconds for it in firsts if it), default=0)
            periods += [
                range(_seconds(log["since"]), last_s + 1)
                for log in logs
                if log["event"] == "position.found_elsewhere"
                and log["collection"] == f"{DATABASE}.{name}"
            ]
        if name in self._dropped_while_moving:
            periods += [range(it.stop) for it in searches]
        return periods

    def _owed(self, name, stream, skipped):
        """Return the changes that a stream has to have, from the first position on.

        `skipped` is the result of `_skipped`.
        """
        first = self._streams[stream].first_markers.get(name)
        return {
            token.data
            for change in self._source.changes(name)
            if first is not None
            and name not in self._left_retired
            and (token := _token(change)) > first.position.token
            and token.data not in self._excused[stream]
            and change["operationType"] != "invalidate"
            and not any(token.cluster_time.seconds in seconds for seconds in skipped)
        }

    def _check_generation(self, name, stream):
        # Without its checkpoint, a collection can't tell whether the stream has lost messages.
        has_harm = self.has_harm or self.is_shared
        may_rebuild = has_harm or self._is_dropped or name in self._may_rebuild
        self.broken += self.generations.check(
            stream, name, has_harm=has_harm, may_rebuild=may_rebuild
        )

    def _check_moves(self, name, skipped):
        """Check that no change is missing between two streams.

        The position in the previous stream comes from the checkpoint, or else from the marker.
        """
        if self.has_harm or self.is_shared:
            return
        own = [self._streams[stream] for stream in _OWN]
        begun = [it.first_markers[name] for it in own if name in it.first_markers]
        published = {it for stream in _OWN for it in self._changes(name, stream)}
        owed = {
            token.data
            for change in self._source.changes(name)
            if begun
            and (token := _token(change)) > min(it.position.token for it in begun)
            and token.cluster_time > self._first_start
            and change["operationType"] not in {"drop", "dropDatabase", "invalidate"}
            and not any(token.cluster_time.seconds in seconds for seconds in skipped)
        }
        if missing := len(owed - published - set().union(*self._excused.values())):
            self.broken.append(f"no stream has {missing} changes of {name}")

    def _check_copy(self, name, stream):
        """Check that a consumer's copy equals the collection.

        After a cancelled snapshot, only documents whose last change was published are compared.
        """
        copy = copy_of(self._messages(name, stream))
        true = {number: it["written"] for number, it in self._source.documents[name].items()}
        if self._lacks_snapshot(name, stream):
            known = self._known(name, stream)
            copy, true = ({key: it[key] for key in known & it.keys()} for it in (copy, true))
        missing, extra = true.keys() - copy.keys(), copy.keys() - true.keys()
        old = [number for number in true.keys() & copy.keys() if true[number] != copy[number]]
        if missing or extra or old:
            self.broken.append(
                f"a copy of {name} lacks {len(missing)} documents, has {len(extra)} deleted ones, "
                f"and {len(old)} old versions"
            )

    def _lacks_snapshot(self, name, stream):
        """Return whether a snapshot may have been cancelled, and no other was completed since."""
        renames = [it for it in self._source.changes(name) if it.get("to", {}).get("coll") == name]
        renamed_at = max((_token(it).cluster_time for it in renames), default=ClusterTime(0, 0))
        commands = [it for it in self._of(Cancel, name, stream) if it.asked_at > renamed_at]
        cancelled = [it.asked for it in commands]
        ends = [it.seq for it in self._messages(name, stream) if it.operation == "snapshotEnd"]
        return bool(cancelled) and max(cancelled) >= max(ends, default=0)

    def _known(self, name, stream):
        """Return the ids of the documents whose last change was published live."""
        last = {}
        for change in self._source.changes(name):
            if change.get("to", {}).get("coll") == name:
                last.clear()  # MongoDB emits no events for the documents of a renamed collection
            number = change.get("documentKey", {}).get("_id")
            last |= dict.fromkeys(last if number is None else [number], _token(change).data)
        published = set(self._changes(name, stream))
        return {number for number, token in last.items() if token in published}

    def _check_changes(self, name, stream, skipped, repeated, *, is_current):
        """Check that each change is published once and in order, from the first position on.

        A stream that the collection has left is checked only up to its last stored change.
        """
        if name not in self._streams[stream].first_markers:
            return
        stored = self._changes(name, stream)
        last = max(stored, default="")
        owed = {it for it in self._owed(name, stream, skipped) if is_current or it <= last}
        once = [it for it in stored if not _is_in(repeated, it)]
        missing, twice = len(owed - set(stored)), len(once) - len(set(once))
        if foreign := len(set(stored) - {_token(it).data for it in self._source.changes(name)}):
            self.broken.append(f"{stream} has {foreign} changes of another MongoDB")
        if missing or twice:
            self.broken.append(f"{stream} lacks {missing} changes of {name}, and has {twice} twice")
        if once != sorted(once):
            self.broken.append(f"{stream} has the changes of {name} in another order")

    def _check_enclosed(self, name, stream, repeated):
        """Check that each `snapshotEnd` follows a `snapshotBegin`.

        The `repeated` periods, which a warning announces, may begin in the middle of a snapshot.
        """
        if self._is_purged:
            return
        is_open = False
        for it in self._messages(name, stream):
            if it.operation == "snapshotEnd" and not is_open and not _is_in(repeated, it.change):
                self.broken.append(f"{stream} has a snapshotEnd of {name} without snapshotBegin")
            if it.operation in {"snapshotBegin", "snapshotEnd"}:
                is_open = it.operation == "snapshotBegin"

    def _check_requested(self, name, stream, *, is_retired):
        """Check that no change is republished more often than rewinds have requested.

        A rewind whose request was left behind in other checkpoints may run there once more if the
        collection `is_retired`, because only its marker recorded the rewind's completion.
        """
        rewinds = self._of(Rewind, name, stream)
        again = [it for it in rewinds if it.is_left_behind and is_retired]
        since_s = [it.began_at.seconds - it.step.ago_s for it in rewinds + again]
        messages = [it for it in self._messages(name, stream) if it.is_rewound]
        for change, times in Counter(it.change for it in messages).items():
            seconds = ResumeToken(change).cluster_time.seconds
            if times > sum(each <= seconds for each in since_s):
                self.broken.append(f"a change of {name} was rewound {times} times")
                break
        # A rewind continues if the stream loses the message that ended it.
        for cancel in () if self.has_harm else self._of(Cancel, name, stream):
            later = any(it.asked_at > cancel.asked_at or it.is_left_behind for it in rewinds)
            if cancel.done and not later and any(it.seq > cancel.done for it in messages):
                self.broken.append(f"{cancel} says that it is done, and a rewind goes on")

    # ---------------------------------------------------------------------------------------------

    def _of(self, kind, name, stream):
        """Return the accepted commands of a kind for a collection in a stream."""
        return [
            it
            for it in self._commands
            if isinstance(it.step, kind) and (it.step.collection, it.stream) == (name, stream)
        ]

    def _messages(self, name, stream):
        return messages_of(self._streams[stream], name)

    def _changes(self, name, stream):
        return [it.change for it in self._messages(name, stream) if it.is_change]

    def _count(self, name):
        return sum(len(self._messages(name, stream)) for stream in _OWN)

    def _last(self, stream):
        return max((it.stream_seq for it in self._streams[stream].messages), default=0)


def _token(change):
    return ResumeToken(change["_id"]["_data"])


def retired(logs):
    """Return the collections that were ever retired."""
    retires = [it for it in logs if it["event"] == "discovery.released"]
    return {it["collection"].removeprefix(f"{DATABASE}.") for it in retires}


def _repeated(name, logs):
    """Return the periods for which a warning announces duplicates of a retired collection."""
    periods = _periods(logs, "position.uncertain", name, effect="published again")
    return periods if name in retired(logs) else []


def _is_in(periods, change):
    return any(ResumeToken(change).cluster_time.seconds in it for it in periods)


def _periods(logs, event, name=None, *, effect=""):
    """Return the seconds that each warning names; `effect` is a part of its reason."""
    return [
        range(_seconds(log["since"]), _seconds(log["until"]) + 1)
        for log in logs
        if log["event"] == event
        and log.get("collection") == (name and f"{DATABASE}.{name}")
        and effect in log["reason"]
    ]


def _seconds(time):
    return int(datetime.fromisoformat(time).timestamp())


def _renewed(name, logs):
    """Yield the periods, in seconds, whose changes were logged as lost from the oplog."""
    for log in logs:
        if log["event"] == "position.renewed" and log["collection"] == f"{DATABASE}.{name}":
            since_s = _seconds(log["since"])
            yield range(since_s, since_s + log["skipped_s"] + 1)

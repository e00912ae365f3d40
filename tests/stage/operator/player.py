"""Play a sequence on fakes in virtual time, and report which guarantees it violates."""

from dataclasses import replace
from typing import NamedTuple

import trio
from structlog.testing import capture_logs
from tests.fakes.values import DATABASE, ns
from tests.fakes.virtual_time import run_in_virtual_time
from tests.stage.operator import steps as do
from tests.stage.operator.connector import Connector, Operator, fresh_world, settings_of
from tests.stage.operator.consumer import messages_of
from tests.stage.operator.promises import Promises, retired
from tests.stage.operator.steps import WATCHED

from mnc.errors import CheckpointRefusedError
from mnc.model import ClusterTime, Namespace

_MOST_CALLS_S = 10

_DISCOVERED_S = 15
"""How long it may take until discovery has found the existing collections."""

_HEALING_S = 120
"""The time limit for lanes to recover and for commands to complete."""

_QUIET_S = 4
"""Longer than the interval at which the connector polls for requests."""

_ASK_AGAIN_S = 10
"""How often a command polls for its completion while no checkpoint changes."""

_NOOP_S = 10
"""How often an idle MongoDB writes a no-op to its oplog, which advances the cluster time."""

_DUPLICATE_WINDOW_S = 120

_NOTICED_S = 60
"""How long a lane may take to notice that its stream has lost messages."""

_ENDS = {do.Pause: (do.Resume,), do.Resume: (do.Pause,), do.Cancel: (do.Rewind, do.Snapshot)}
"""For each command, the pending commands that it supersedes."""


class _Player:
    def __init__(self, servers, note):
        self._note = note
        self._servers = servers
        self._source = servers.source
        self._started_s = self._source.now.seconds
        self._sources = [self._source]
        """The change source of each connector. Every write is applied to all of them."""
        self.promises = Promises(servers)
        self._start = do.Start()
        """The latest `Start` step, whose settings are in force."""
        self._connector = None
        self._running = trio.CancelScope()
        self._ended = trio.Event()
        self._ended.set()
        self._back_at = dict.fromkeys(("mongodb", "nats"), 0.0)
        """When each server can be reached again."""
        self._has_decided = False
        """Whether MONGO_ON_HISTORY_LOST is set, which is necessary after losing the checkpoints."""
        self._must_decide = False
        """Whether the last start needs MONGO_ON_HISTORY_LOST to get past lost changes."""
        self._has_expired = False
        """Whether the oplog may have lost what a collection needs."""
        self._homes = set()
        """The databases that MONGO_URI has named. Each knows only its own checkpoints."""
        self._has_left_checkpoints = False
        """Whether the checkpoints were dropped or replaced since the last start."""
        self._moving = set()
        """The collections that have moved, and have not started in their new place yet."""
        self._repeated_pauses = set()
        """The collections whose last `mnc pause` was done at once, because the checkpoint had a
        pause. After a return to earlier checkpoints, the marker may not have that pause yet."""
        self._saved = {}
        """The last backup of the streams."""
        self._beside = None
        """The second connector and its servers."""
        self._shares_stream = False
        """Whether the second connector publishes another MongoDB to the same streams."""

    async def play(self, steps, logs):
        self._logs = logs
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._keep_time)
            for step in steps:
                self._note(step)
                await self._do(step)
            self._note("the end")
            states = await self._settle(logs)
            self._nursery.cancel_scope.cancel()
        self.promises.check_end(states, self._stream_of, logs)
        streams = self._servers.streams
        return {(it, name): messages_of(streams[it], name) for it in streams for name in WATCHED}

    # --- steps -----------------------------------------------------------------------------------

    async def _do(self, step):  # noqa: PLR0912 - a line or two for each kind
        self._tell_time()
        match step:
            case do.Sleep(seconds):
                await trio.sleep(seconds)
            case do.Calls(count):
                with trio.move_on_after(_MOST_CALLS_S):
                    await self._servers.wait_called(count)
            case do.Published():
                with trio.move_on_after(_MOST_CALLS_S):
                    await self._wait_published()
            case do.Outage(server, seconds, is_noticed):
                self._servers.disconnect(server, is_noticed=is_noticed)
                self._back_at[server] = max(self._back_at[server], trio.current_time() + seconds)
                self._nursery.start_soon(self._reconnect, server)
            case do.Slow(call_s):
                self._servers.call_s = call_s
            case do.Start():
                await self._run(step)
            case do.Stop():
                if self._connector is not None:
                    self._connector.stop()
            case do.Kill():
                self._running.cancel()
                await self._ended.wait()
            case do.Pause() | do.Resume() | do.Rewind() | do.Snapshot() | do.Cancel():
                await self._command(step)
            case do.RunForget(name):
                await self._forget(name)
            case do.PublishForeign(name, kind):
                settings, stream = settings_of(self._start), self._stream_of(name)
                events, _ = settings.subjects_of(stream).of(self._key_of(name))
                subject = events.replace("*", "other")
                self._servers.streams[stream].publish_foreign(subject, *do.FOREIGN_MESSAGES[kind])
            case do.Migrate(field):
                self._tokens.set_everywhere(field, do.FOREIGN_FIELDS[field])
            case do.Disaster():
                await self._do_harm(step)
            case _:
                for source in dict.fromkeys(self._sources):
                    self._change_database(source, step)
                self._note_gone_while_moving()

    def _change_database(self, source, step):
        match step:
            case do.Write(name, first, count):
                for number in range(first, first + count):
                    is_new = number not in source.documents[name]
                    operation = "insert" if is_new else ("update", "replace")[number % 2]
                    source.write(name, operation=operation, document_id=number)
            case do.Delete(name, first, count):
                for number in range(first, first + count):
                    if number in source.documents[name]:
                        source.write(name, operation="delete", document_id=number)
            case do.Drop(name):
                if name in source.collections():
                    source.drop(name)
            case do.DropDatabase():
                self._drop_database()
            case do.Rename(name, target):
                if name in source.collections():
                    source.rename(name, target)
            case do.Expire(keep_s):
                self._must_decide |= self._has_decided or not self._start.snapshots
                self._has_expired = True
                before = ClusterTime(source.now.seconds - keep_s, 0)
                source.forget(before=max(before, source.oldest))
            case _:
                raise NotImplementedError(step)

    def _drop_database(self):
        self._must_decide |= self._has_expired
        self._has_decided = True
        self._leave_checkpoints()
        untracked = self._gone() - self._tokens.collections(self._stream_of)
        self._source.drop_database()
        for name in untracked & retired(self._logs):
            self.promises.drop_database_after_retirement(name)
        self._servers.tokens[DATABASE].drop()
        self._forget_beginnings()
        for name in WATCHED:
            if self._start.home == DATABASE and self._is_returning_with_pause(name):
                self.promises.forget_pause(name)  # an exception in docs/guarantees.md

    def _is_returning_with_pause(self, name):
        """Return whether a collection is back in a previous stream that lacks its pause so far."""
        markers = {stream: it.marker(name) for stream, it in self._servers.streams.items()}
        own = markers.pop(self._stream_of(name))
        is_paused_elsewhere = any(it is not None and it.is_paused for it in markers.values())
        return own is not None and not own.is_paused and is_paused_elsewhere

    async def _do_harm(self, step):
        has_no_marker = isinstance(step, do.Purge) or getattr(step, "has_markers", True) is False
        if has_no_marker and self._shares_stream:
            return  # nothing would tell the two MongoDBs apart
        if isinstance(step, do.Restore | do.Promote | do.Forget):
            await self._end()
        match step:
            case do.Share(other):
                await self._share(other)
            case do.Forget(name):
                if name in self._tokens.collections(self._stream_of):
                    self.promises.forget(name)
                    self.promises.generations.delete_checkpoint(name)
                    self._tokens.remove(self._stream_of(name), name)
                    if self._servers.streams[self._stream_of(name)].marker(name) is None:
                        self.promises.suspect_data_loss()
            case _:
                await self._change_streams(step)
                for it in self._tokens.find({"first": None, "token": {"$exists": True}}):
                    stream, _, name = it["_id"].values()
                    if self._servers.streams[stream].position(name) is None:
                        self.promises.purge()  # the previous version stores no first position

    async def _change_streams(self, step):
        streams = self._servers.streams
        match step:
            case do.BackUp():
                self._saved = {name: it.back_up() for name, it in streams.items() if it.events}
            case do.Restore():
                for name, saved in self._saved.items():
                    streams[name].restore(saved)
            case do.LosePower(_, is_noticed):
                for stream in streams.values():
                    _forget(stream, step)
                await self._do(do.Outage("nats", 0.5, is_noticed=is_noticed))
            case do.Promote():
                for stream in streams.values():
                    _forget(stream, step)
                if not step.has_markers:
                    self.promises.lose_markers(self._stream_of)
            case do.Purge() if self.promises.is_shared:
                return  # this connector would resume from the other connector's checkpoints
            case do.Purge():
                self.promises.purge()
                # Until then, JetStream discards republished events as duplicates.
                self._back_at["purged events"] = trio.current_time() + _DUPLICATE_WINDOW_S
                for stream in streams.values():
                    stream.purge()
                self._forget_beginnings()
        if not isinstance(step, do.BackUp):
            self.promises.shrink()
            self._note_lost_messages()

    def _note_lost_messages(self):
        for name in WATCHED:
            stream = self._stream_of(name)
            saved = self._tokens.saved(stream).get(Namespace(database=DATABASE, collection=name))
            if saved is not None:
                self.promises.generations.lose_messages(stream, name, saved)

    async def _share(self, other):
        """Start a second connector if the first one publishes already."""
        streams = self._servers.streams
        markers = [streams[self._stream_of(name)].marker(name) for name in WATCHED]
        has_begun = all(it is not None and it.position.known_event for it in markers)
        is_busy = other == "nats" and self.promises.open
        if self._beside is not None or not has_begun or is_busy:
            return
        self.promises.is_shared = other == "nats"
        self._shares_stream = other == "mongodb"
        if other == "mongodb":
            self._saved = {}  # markers without changes would fit to either MongoDB
        servers = self._servers.beside(other)
        start = replace(self._start, stream="reports", section="") if other == "stream" else None
        self._beside = Connector(servers, replace(start or self._start, cluster="other"))
        self._sources.append(servers.source)
        self._nursery.start_soon(self._beside.run)

    async def _keep_time(self):
        while True:
            self._tell_time()
            await trio.sleep(_NOOP_S)

    async def _wait_published(self):
        def last_messages():
            return [it.messages[-1:] for it in self._servers.streams.values()]

        before = last_messages()
        while last_messages() == before:
            await self._servers.wait_called(1)

    def _tell_time(self):
        """Let MongoDB's time catch up with the clock."""
        for source in self._sources:
            late_s = int(trio.current_time()) - (source.now.seconds - self._started_s)
            if late_s > 0:
                source.tick(seconds=late_s)

    async def _reconnect(self, server):
        back_at = self._back_at[server]
        await trio.sleep_until(back_at)
        if self._back_at[server] == back_at:  # unless a longer outage has begun meanwhile
            self._servers.connect(server)

    # --- the connector and its commands ----------------------------------------------------------

    @property
    def _tokens(self):
        return self._servers.tokens[self._start.home]

    def _matched(self):
        """Return the collections that only a glob selects."""
        selections = settings_of(self._start).selections
        return {it for it in WATCHED if selections.searched_in(ns(it)) is not None}

    def _gone(self):
        """Return the collections that only a glob selects, and that don't exist."""
        return self._matched().difference(self._source.collections())

    def _key_of(self, name):
        return Namespace(database=DATABASE, collection=name).key(home=self._start.home)

    def _stream_of(self, name):
        return settings_of(self._start).stream_of(Namespace(database=DATABASE, collection=name))

    async def _run(self, start):
        """Start the connector as soon as its last run has ended."""
        if self._connector is not None and not self._connector.is_stopping:
            return
        await self._ended.wait()
        earlier = {name: self._stream_of(name) for name in WATCHED}
        is_at_home = start.home == self._start.home
        if not is_at_home:
            self._leave_checkpoints()
        has_other_globs = start.selection != self._start.selection
        self._start = start
        self._forget_beginnings()
        moved = {name for name in WATCHED if earlier[name] != self._stream_of(name)}
        if self._has_left_checkpoints:
            for name in WATCHED if has_other_globs else moved:
                self._moving.add(name)
                found = self._servers.streams[earlier[name]].marker(name)
                if found is None or found.marker.is_retired:
                    self.promises.move_without_marker(name)
        for name in {*WATCHED} - self._matched() if has_other_globs else ():
            found = self._servers.streams[self._stream_of(name)].marker(name)
            if found is not None and found.marker.is_retired:  # and is now listed by name
                self.promises.move_without_marker(name)
        self._note_abandoned({name: earlier[name] for name in moved})
        self._moving |= moved
        self._note_gone_while_moving()
        self._has_left_checkpoints = False
        if not is_at_home:
            self._switch_checkpoints(moved)
        for name in moved & retired(self._logs):
            self.promises.move_after_retirement(name)
        self._homes.add(start.home)
        if len(self._homes) > 1 and retired(self._logs):  # until then, JetStream rejects them
            self._back_at["repeated events"] = trio.current_time() + _DUPLICATE_WINDOW_S
        self.promises.generations.start(start)
        for command in self.promises.open:
            # Its request stays with the old stream, and in the old database.
            is_in_place = command.stream == self._stream_of(command.step.collection)
            command.is_open = is_at_home and is_in_place
            command.is_left_behind = not is_at_home
        self._ended, self._running = trio.Event(), trio.CancelScope()
        self._connector = self._build(start)
        self._nursery.start_soon(self._serve, self._connector)
        with trio.move_on_after(_HEALING_S):  # a collection that was forgotten begins now
            while self.promises.forgotten.keys() - self._tokens.collections(self._stream_of):
                await self._tokens.changed.wait()
        self.promises.start(takes_snapshots=start.snapshots, moved=moved)

    def _build(self, start):
        return Connector(self._servers, start, has_decided=self._has_decided)

    def _leave_checkpoints(self):
        """Note that only the markers remain."""
        self.promises.drop()
        self._has_left_checkpoints = True
        for name in self._repeated_pauses:
            found = self._servers.streams[self._stream_of(name)].marker(name)
            if found is None or not found.is_paused:
                self.promises.forget_pause(name)

    def _note_gone_while_moving(self):
        """Note the collections that are dropped before discovery has found them after a move."""
        streams = self._servers.streams
        for name in sorted(self._moving):
            if name in self._gone():
                self.promises.drop_while_moving(name)
            elif streams[self._stream_of(name)].marker(name) is not None and name in (
                self._tokens.collections(self._stream_of)
            ):
                self._moving.remove(name)

    def _switch_checkpoints(self, moved):
        """Note what collections lose because MONGO_URI names another database."""
        for name in moved if self._start.home in self._homes else ():
            self.promises.forget_pause(name)  # it may have the pause that it had then

    def _forget_beginnings(self):
        """Treat collections that have neither a checkpoint nor a position as new."""
        begun = self._tokens.collections(self._stream_of)
        for name in {*WATCHED} - begun:
            stream = self._servers.streams[self._stream_of(name)]
            if stream.position(name) is None:  # as if the stream were new
                stream.first_markers.pop(name, None)

    async def _end(self):
        """Stop the connector, and wait until it has exited."""
        if self._connector is not None:
            self._connector.stop()
        await self._ended.wait()

    def _note_abandoned(self, left):
        """Note the moves that are given up; `left` has the stream that each collection leaves."""
        for name, stream in left.items():
            if len(self._homes) > 1 and self._servers.streams[stream].marker(name) is None:
                self.promises.abandon_move(name)

    async def _serve(self, connector):
        with self._running:
            await connector.run()
        self._connector = None
        self._ended.set()

    async def _command(self, step):
        """Run a command, unless another connector may answer it."""
        if not self.promises.is_shared:
            await self._ask(step)

    async def _forget(self, name):
        if self._connector is None or self._connector.is_stopping:
            return
        operator, step = Operator(self._servers, self._start), do.RunForget(name)
        self.promises.resume(name)
        self.promises.forget(name)
        if await operator.ask(step):
            with trio.fail_after(_HEALING_S):
                while not await operator.is_done(step):  # noqa: ASYNC110 - virtual time
                    await trio.sleep(0.1)
        self.promises.forgotten.clear()

    async def _ask(self, step):
        """Run a command; return whether it was accepted. Its answer is checked when it comes."""
        if isinstance(step, do.Resume):
            self.promises.resume(step.collection)
        operator = Operator(self._servers, self._start)
        began_at = self._source.now
        if not await operator.ask(step):
            self._note("  it is refused")
            return False
        if isinstance(step, do.Pause):
            self._repeated_pauses -= {step.collection}
            self._repeated_pauses |= {step.collection} if operator.was_paused else set()
        if isinstance(step, do.Resume):
            self.promises.forget_pause(step.collection)  # it may have been confirmed meanwhile
        for command in self.promises.open:
            if command.step.collection == step.collection:
                command.is_open = not isinstance(command.step, _ENDS.get(type(step), ()))
        stream = self._stream_of(step.collection)
        command = self.promises.accept(step, stream, began_at=began_at)
        self._nursery.start_soon(self._wait_done, operator, command)
        return True

    async def _wait_done(self, operator, command):
        changed = self._tokens.changed
        try:
            while not await operator.is_done(command.step):
                with trio.move_on_after(_ASK_AGAIN_S):  # there may have been no answer
                    await changed.wait()
                changed = self._tokens.changed
        except CheckpointRefusedError as error:
            self._note(f"  failed: {command.step}: {error}")
            command.is_open = False
            return
        if command.is_open:
            self._note(f"  done: {command.step}")
            self.promises.answer(command)

    # --- the end ---------------------------------------------------------------------------------

    async def _settle(self, logs):
        """Resume all collections, let them settle, and return those that aren't capturing."""
        self._servers.call_s = 0.001
        await trio.sleep_until(max(self._back_at.values()) + 1)
        if self._must_decide or (self._has_expired and len(self._homes) > 1):
            self._has_decided = True
            await self._end()
        await self._run(self._start)
        assert self._connector is not None
        with trio.move_on_after(_HEALING_S):
            while self.promises.open_pauses:  # noqa: ASYNC110 - virtual time
                await trio.sleep(1)
        self.promises.check_pauses()
        gone = self._gone()
        if self._start.selection != "names":
            await trio.sleep(_DISCOVERED_S)
        unknown = gone - self._connector.collections
        await self._resume([it for it in WATCHED if it not in unknown])
        await trio.sleep(_NOTICED_S)
        if not self._connector.states():
            self.promises.check_ready(self._stream_of, logs, unknown=unknown)
            tracked = self._connector.collections | self._tokens.collections(self._stream_of)
            self.promises.check_retired(gone & tracked)
        for name in WATCHED:
            self._source.write(name, document_id=1000)
        await trio.sleep(_QUIET_S)
        if gone:  # only now can such a collection find a pause that it has left elsewhere
            await self._resume(sorted(gone))
            await trio.sleep(_QUIET_S)
        states = self._connector.states()
        states |= dict.fromkeys({*WATCHED} - self._connector.collections, "it has no lane")
        self._connector.stop()
        await self._ended.wait()
        return states

    async def _resume(self, names):
        """Resume collections, and wait until all lanes capture and all commands are done."""
        for name in names:
            with trio.move_on_after(_HEALING_S):
                while not await self._ask(do.Resume(name)):  # noqa: ASYNC110 - virtual time
                    await trio.sleep(1)
        with trio.move_on_after(_HEALING_S):
            while self._connector.states() or self.promises.open:  # noqa: ASYNC110 - virtual time
                await trio.sleep(1)


def _forget(stream, step):
    """Let a stream lose its last messages, unless it would have no events, like a new one."""
    last, has_markers = stream.last_seq - step.messages, getattr(step, "has_markers", True)
    left = [it for it in stream.history if it.stream_seq <= last and (has_markers or not it.marked)]
    if not any(it.event for it in left):
        return
    if isinstance(step, do.Promote):
        stream.restore((left, last))
    else:
        stream.lose_after(last)


class Outcome(NamedTuple):
    """What a sequence leaves behind."""

    broken: list
    """The violated guarantees."""
    logs: list
    messages: dict
    """The published messages, by stream and collection."""


def play(steps, *, note=lambda _: None):
    """Play a sequence, and return the violated guarantees. `note` gets each step and log line."""
    return run(steps, note=note).broken


def run(steps, *, note=lambda _: None):
    """Like `play`, but return the whole `Outcome`."""

    def tell(_, __, log):
        note(log)
        return log

    with fresh_world() as servers, capture_logs(processors=[tell]) as logs:
        player = _Player(servers, note)
        messages = run_in_virtual_time(player.play, steps, logs)
    return Outcome(player.promises.broken, logs, messages)

"""The exactly-once protocol, without clock, randomness or I/O.

The guarantee: every change of a watched collection is stored in the JetStream stream exactly once,
in MongoDB's commit order, whichever process crashes or stalls at whichever moment.

A *lane* is the pipeline of one collection. It reads the change stream from a *position*, which is a
resume token up to which every event is stored. Tokens sort in commit order, and MongoDB returns the
same events in the same order each time. So the whole problem is to know the true position, and to
let only one writer advance it.

More terms: a collection's *owner* is the instance that runs its lane. *Discovery* finds the
collections that match a glob. A *key-value bucket* is an optional NATS bucket that mirrors a
collection, and is filled from the stream. A dropped collection is *retired* when its marker and
checkpoint are given up (see `retirement`).

A *start* decides where a new lane continues, and stores that decision. It has two phases. First,
`relocation` makes sure that the collection has a checkpoint, with any position and pause from
before a change of the stream, the checkpoint collection or the globs. Then `start` looks only at
this stream, and ends with a running lane, a paused collection or an error.

What is stored where
--------------------

| Record | Where | Written | Purpose |
| --- | --- | --- | --- |
| marker | the stream, one for each collection | with each batch | the true position |
| checkpoint | MongoDB, one for each collection and stream | later, in the background | see below |
| extensions | MongoDB, one document for all | every 30 seconds | advance quiet checkpoints |
| requests | the checkpoint's document | by operators | snapshot, rewind, cancel, pause, forget |
| retirement record | MongoDB, one per discovery | after a drop | replaces marker and checkpoint |

A batch consists of events followed by the next marker. It carries a *fence*: the sequence number
that the collection's present marker must have, or JetStream rejects the batch. The driver *renews*
the marker of a quiet collection by copying it. A copy keeps the fence of its original, so nothing
in this package sees renewals (`mnc.nats.markers.marker_placement`).

The checkpoint is never needed to avoid duplicates after a crash. It has three other jobs. It holds
the position while the stream has nothing of the collection: before the first marker, and after a
purge or retention has removed the marker. It records a *quiet interval*, in which the collection
had no changes, so that the position of an idle collection doesn't fall out of the oplog. And it
reveals that the stream lost messages.

Quiet collections are all at the position of their change stream, so one write advances many of
them. Each save of a checkpoint has a unique *serial*, and an `Extension` says that the save with
this serial is quiet up to a later token. The driver applies it whenever it reads the checkpoint, so
the rules in this package see only the longer quiet interval.

Invariants
----------

1. **The stream knows its position.** A collection's events are stored in order, and its marker is
   stored with them or after them. So the later of the marker and the last event is exactly the
   collection's position (`fence.fenced_by_marker`), provided that the last event is found.
2. **One writer at a time.** Each new marker, unlike a copy, invalidates all earlier fences. Of two
   writers with the same fence, one succeeds, and the other has to read the position again. Raft
   only decides who *should* write, by an *epoch* that grows with each new owner; safety doesn't
   depend on it.
3. **No guessing.** Before its first batch, and after any batch without an acknowledgement, a
   publisher replaces the marker, even if the start has left it unchanged, and then reads the
   position. A batch that is still on its way can't be stored after that (see `fence`).
4. **The checkpoint follows the stream.** A position is saved only after the stream acknowledged
   every event up to it. The checkpoint may lag by any amount, but may be ahead of the stream only
   by a quiet interval. If it is ahead by more, either retention has removed the messages in
   between, or the stream lost them (`resume`). A process saves what it knows to be acknowledged
   before it falls back on the checkpoint, so retention never moves a running lane back.
5. **The first position is durable before the first read**, so no restart begins later.
6. **A request is removed only after its effect is stored**, and a snapshot or a rewind contains
   its request's number. So a request is neither lost nor carried out twice (`requests`). A pause
   and a resume can be repeated.
7. **A marker is removed only after a retirement record covers it.** No lane starts from a
   checkpoint that the record has made obsolete (`retirement`).
8. **An extension belongs to one save.** It is written only while the lane has stored every event
   that it has read, and that save has all of them. So it never spans a change, however late it is
   written, and any other write of the checkpoint ends it. It is kept until then, because the
   checkpoint's own token may have left the oplog. A lane that ends saves its position in full.

Only records that mnc recognises as its own take part. Messages of other applications on a
collection's subjects, and their fields in a checkpoint, are ignored. If one of mnc's own records is
damaged, the collection stops with an error that names the record.

The guarantee holds for each stream on its own, and rests on these properties of the servers.
JetStream checks a fence and stores the message in one step, and stores an event of a batch only if
it has stored the previous one. MongoDB delivers only changes that a majority has committed, and
checkpoints are read and written with majority concerns. The invariants need no synchronised clocks:
times only order pauses, and help to interpret a loss of data.

The only gaps are those that an operator causes:

- A position that has left the oplog is replaced if MONGO_ON_HISTORY_LOST or MONGO_SNAPSHOT says so.
- A collection that moves to a new stream begins now if its position has left the oplog, or if no
  record of its position can be found. `relocation` lists the combined moves that can also skip
  changes.
- A forgotten collection starts over.
- The events of a purged or replaced stream aren't published again.

Finding the last event
----------------------

Events can be ahead of the marker: a batch that isn't atomic may break before its marker, and a full
stream may reject the marker. If a start missed such an event, it would publish the event again. So
`mnc.nats.markers.position_markers` reads the marker, and then searches the collection's subjects.
Three fields of the stored marker direct that search. The driver maintains them, so `Marker` lacks
them.

| Field | Meaning | If it is absent |
| --- | --- | --- |
| `covers` | no event up to this sequence number is ahead of the marker | see below |
| `events` | the subject filter of the events after the marker | the default filter |
| `earlier` | the filters from before NATS_SUBJECT was changed | there are none |

**Where to search.** Only the messages after `covers` are searched, and usually there is no event
among them. A marker that ends a batch of events covers everything before it, which its headers
show. A marker that is written alone can't claim that, because a previous owner may have stored
events since the writer read the position. Its `covers` is the sequence number of the collection's
last message that its writer has read or stored. If a marker claims nothing, the last event is
looked up wherever it is. `mnc forget` claims everything, on purpose (`supersedes_events`).

**Which subjects.** The search uses the present filter, the default filter and `events`. So it finds
a batch that was interrupted just before NATS_SUBJECT was changed. Events with new subjects always
follow a marker that names their filter (invariant 3). Each marker passes `earlier` on, and a
process also searches the earlier filters that it has seen, in case the stream loses the marker.

**The search is bounded.** After a change of NATS_SUBJECT, an old filter may match other
collections' events, which then hide this collection's last one. There may be millions, so only two
places are searched: the 256 messages before the last match, where a rolling restart leaves an
interrupted batch, and, by bisection, the end of the collection's own events before all others,
where a restart of all instances leaves it. An interrupted batch anywhere else is missed. Its events
are then published again, unless JetStream's duplicate window still has their ids.

Writes that move a checkpoint back
----------------------------------

Saving a checkpoint normally requires a higher token, so a stalled instance's late write has no
effect. These are all the exceptions:

| Write | Purpose | Condition |
| --- | --- | --- |
| `ResetCheckpoint` | the stream lost acknowledged messages | token and fence are unchanged |
| `ResetCheckpoint` | relocation found a marker in the previous stream | likewise |
| `StartOver` | `mnc forget`, if the old position is in the future | the request is still pending |
| a save during a backfill | see below | the stored epoch is lower |
| discovery's first checkpoint | a retired name was created again | the stored one is obsolete |

A previous owner may keep extending a quiet interval after its successor has begun a snapshot or a
rewind at an earlier token. Only the checkpoint has a snapshot's query, so the successor's save
replaces that interval, and the previous owner's saves can't replace the backfill. Single instances
have no epochs, and a later fence protects the backfill instead.

A save also inserts a checkpoint that is missing, so after a deletion, a stalled instance may bring
back an old one. And a late save is compared with the checkpoint's own token, so it may end an
extension that reached further; the owner notices that within 30 seconds, and saves again. None of
this breaks invariant 4, which lets a checkpoint lag by any amount.

A crash at each step
--------------------

| The process dies | The next start finds | and so |
| --- | --- | --- |
| before the first checkpoint | nothing | begins anew; nothing was promised yet |
| before the first marker | only the checkpoint | begins there, after relocation (5) |
| before a batch is stored | the old marker | reads the same events again (1) |
| while a batch is on its way | the old marker | fences the batch out, or finds it stored (3) |
| within a batch that isn't atomic | events after the marker | continues after the last event (1) |
| between a batch and its checkpoint | a lagging checkpoint | continues at the marker (4) |
| before a request is removed | its number in the position | only removes the request (6) |
| within `mnc forget` | the request, and maybe its marker | forgets the collection again (6) |
| within a retirement | an obsolete checkpoint | doesn't start; discovery finishes it (7) |

A process that only stalled is covered by the same rows: when it wakes up, its fence is invalid.
`plan` explains each write of a start in the same way.

When a server loses data
------------------------

| What happened | How it shows | The collection continues |
| --- | --- | --- |
| the stream was restored, or lost power | the marker precedes the quiet interval | at the marker |
| ... to before the collection began | no marker, but older messages | at its first position |
| retention removed the last messages | no event up to the checkpoint's | at the checkpoint |
| the stream was purged or replaced | no marker, and no older messages | at the checkpoint |
| the checkpoints were dropped | the marker names another checkpoint collection | at the marker |
| ... and the stream was changed | a marker in another stream | there; see `relocation` |
| one checkpoint was deleted | the marker names this checkpoint collection | as a new collection |

"Older" means stored before the checkpoint's quiet interval began. So a restore from the backup of
an empty stream is indistinguishable from a purge, and the lost events aren't published again.

After a restore from a backup with messages, the checkpoint is moved back, and the lost events are
read from the oplog and published again, so the restored stream has each of them once. If the oplog
no longer reaches back that far, the lane stops with an error, unless the settings permit a gap. A
lost snapshot is taken again (`lost_snapshots`), and a key-value bucket is rebuilt. A rewind
continues if the stream still has its beginning; otherwise its loss is reported. A consumer that had
read the lost messages sees them a second time. A running lane notices the loss because its fence no
longer matches, or when it checks its marker after an interruption, and then starts again.

Two kinds of streams can't keep a marker. Without atomic batches, the collection's last event is the
position and the fence. In a work queue, consumers may remove the marker, and JetStream's duplicate
window takes its place. `mnc.nats.writers` describes their weaker guarantees.

An example
----------

A process published the changes up to second 30, and died while its checkpoint was at second 20.

>>> from mnc.model import Namespace, ResumeToken
>>> from mnc.position.inputs import Policy, Stored
>>> from mnc.position.model import Marker, Position, SavedCheckpoint, StreamPosition
>>> from mnc.position.questions import decide
>>> from mnc.position.start import plan_start
>>> def at(second):
...     return Position(token=ResumeToken.before(second))
>>> def start(*, marker, checkpoint, answers={}):
...     marked = Marker(position=marker, database="shop", checkpoints_id="a1")
...     saved = SavedCheckpoint(position=checkpoint, stream_seq=5, checkpoints_id="a1")
...     policy = Policy(namespace=Namespace(database="shop", collection="orders"))
...     return decide(plan_start, Stored(StreamPosition.at(marked, 9), saved), policy, answers)
>>> start(marker=at(30), checkpoint=at(20)).outcome.marker.position == at(30)
True

If the collection has been quiet since, the checkpoint takes precedence:

>>> quiet = at(30).advance(at(90).token)
>>> start(marker=at(30), checkpoint=quiet).outcome.marker.position == quiet
True

But not if the stream is restored from a backup that ends at second 10, which retention doesn't
explain:

>>> question = start(marker=at(10), checkpoint=quiet)
>>> question
StreamHasRemoved(stream_seq=5, not_before_s=30)
>>> suspect, reset = start(marker=at(10), checkpoint=quiet, answers={question: False}).steps
>>> suspect, reset.to.position == at(10)
(SuspectDataLoss(), True)

The modules, in reading order
-----------------------------

| Module | Contents |
| --- | --- |
| `model` | positions, markers and checkpoints |
| `fence` | the stream's position, and what became of a batch |
| `resume` | whether the marker or the checkpoint takes precedence |
| `quiet_intervals` | where a rarely written collection continues after a restore |
| `lost_snapshots` | how snapshots are repeated after the stream lost them |
| `requests` | snapshots, rewinds and pauses |
| `retirement` | dropped collections |
| `snapshots`, `new_names` | when a snapshot begins without a request |
| `inputs`, `questions`, `plan` | what both phases of a start receive, may ask, and return |
| `foreign` | positions of another database, owner or MongoDB, such as a clone |
| `relocation` | the first phase: positions and pauses after a change of the settings |
| `start` | the second phase: `plan_start`, which combines all of these |
| `format` | the stored fields |
| `legacy` | the conversion of other stored formats |

`mnc.lane.acquire` performs a start, `mnc.lane.publisher` sends the batches, and `mnc.lane.lane`
saves the checkpoints.
"""

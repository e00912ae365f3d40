"""Find a collection's position and pause after its stream, checkpoints or globs have changed.

A marker belongs to one stream, and a checkpoint to one stream and one checkpoint collection. After
a change of the settings, a collection therefore looks new. If it began now, it would skip the
changes since its last position, and would be published although an operator has paused it.

*Relocation* is the first phase of every start. It copies what the collection *inherits* from its
other records into its checkpoint, and then that checkpoint is *settled*. The second phase,
`mnc.position.start`, sees only this stream. Relocation never changes the other records.

| What has changed | The position comes from | The pause comes from |
| --- | --- | --- |
| the stream | the checkpoint for the previous stream | the checkpoint with the last command |
| the checkpoint collection, or it was dropped | the marker | the marker |
| both | the marker in the previous stream | the same marker |
| a glob was replaced by the collection's name | discovery's checkpoint | nowhere |
| nothing, because the collection is new | MongoDB's current time | nowhere |

A collection inherits no position from elsewhere if it has one in this stream (unless it was
forgotten here). If the inherited position has left the oplog, the collection begins now, and the
gap is recorded as a loss. It inherits its pause in all of these cases. Snapshots and rewinds stay
behind. A snapshot for MONGO_SNAPSHOT follows the pending changes, and never replaces them.

A connector recognises its own records by its name, RAFT_CLUSTER_NAME. If it has none, a record with
another name supplies the position, provided that its connector no longer publishes the collection
(`records.IsRunning`): that is this connector with its former names. Such a record's pause is never
inherited.

What can't be inherited
-----------------------

The retirement record stays behind with the checkpoints, and a retired collection has no marker.
Discovery's position is lost too, unless a marker in the previous stream leads to those checkpoints.
So a move of the checkpoints can go wrong in three ways:

| The collection | With the checkpoints, these change | Its changes |
| --- | --- | --- |
| is created or recreated during the move | the stream or the globs | are skipped |
| is dropped during the move | the stream | are skipped |
| was retired, and has an older record | its subjects (the default database) | are repeated |

The streams show that such a move has happened, but not whether a collection was affected. An error
would also stop the moves that lose nothing, so `uncertainty` reports the period in a warning.
It also warns of two cases with the same checkpoint collection. Discovery inherits no position for a
dropped collection that changes its stream before it is retired. And a collection that has a marker
but no checkpoint begins now, whether it was retired, forgotten, or added after a restored backup.

Changes can also be skipped if a move is interrupted, reverted and repeated. The warning is then
`position.found_elsewhere`. `mnc.service.uncertain_starts` records the losses that one collection's
records can't reveal. A *renamed* checkpoint collection keeps its id, so a rename is not a move.

Pauses
------

`mnc pause` and `mnc resume` write to one checkpoint: the one that the present settings select. Both
store MongoDB's time, and a pause isn't inherited if the checkpoint has a later command. `mnc
resume` stores its time even if the checkpoint has no pause, because one may be about to arrive.

In doubt, the collection is paused: an operator can resume it, whereas published events can't be
withdrawn. So a marker's pause without a time is inherited unless a request to resume or to forget
is pending. A resume is never inherited, so a collection that returns to an old pause is paused
again.

A pause in another stream's checkpoint isn't inherited if the collection has run in this stream
since: that pause belongs to a second connector with the same name.

A pause can be lost without a warning if one restart changes the stream and also returns to a
checkpoint collection that was used before. Those checkpoints already account for the collection, so
its paused marker isn't consulted. The same happens on a return to a previous stream if the
checkpoints are dropped between the start's reads of its own checkpoint and of the other streams'.
Noticing that drop would cost every start another query.

An example: the stream's name changes while a collection is paused
------------------------------------------------------------------

`orders` was paused at second 20 in the stream `old`, and the connector restarts with the stream
`new`. There, `orders` has neither a marker nor a checkpoint. Its checkpoint for `old` is in the
same checkpoint collection, and the oplog still reaches back to second 20.

>>> from mnc.model import Namespace, ResumeToken
>>> from mnc.position.inputs import Policy, Stored
>>> from mnc.position.model import Position
>>> from mnc.position.questions import HistoryLoss, decide
>>> from mnc.position.relocation.planner import plan_relocation
>>> from mnc.position.relocation.records import OtherCheckpoint, OtherCheckpoints
>>> at_20 = Position(token=ResumeToken.before(20))
>>> old = OtherCheckpoint("old", "eu", at_20.token, at_20, is_paused=True, pause_changed_at=20_500)
>>> policy = Policy(namespace=Namespace(database="shop", collection="orders"), connector="eu")
>>> answers = {OtherCheckpoints(): [old], HistoryLoss(at_20.token.cluster_time): None}
>>> (create,), outcome = decide(plan_relocation, Stored(), policy, answers)
>>> create.first.position == at_20, create.pause, outcome
(True, Adoption(instead_of=None, stream='old'), PlanAgain())

1. One write creates the checkpoint for `new`, with the position and a request to pause. A crash
   can't separate the two. For a collection that a glob matches, discovery calls `choose` and stores
   the position, and the collection's first start adds the pause before anything is published.
2. Relocation plans again. The checkpoint has never recorded a marker, so the other streams are
   searched. The marker in `old` has the id of the present checkpoint collection, and adds nothing.
3. `plan_start` finds the request, writes a paused marker to `new`, and confirms the pause. No lane
   runs, and the position stays at second 20.
4. After `mnc resume`, the changes since second 20 are published to `new`. If they have left the
   oplog by then, MONGO_ON_HISTORY_LOST applies, as after any long pause.

The checkpoint and the marker for `old` stay paused. A checkpoint may lag behind its marker, so the
last events in `old` may appear in `new` as well: the guarantee holds for each stream on its own.

Add no further rules or warnings for a restart that changes several of these settings at once.

| Module | Contents |
| --- | --- |
| `records` | what the drivers find elsewhere |
| `choice` | `choose`, which decides what a collection inherits |
| `planner` | `plan_relocation`, which turns the choice into writes and reports |
| `searches` | where a discovery itself begins |
| `uncertainty` | the warnings about what can't be inherited |
"""

"""What must hold in a simulated cluster. Each function yields the violations that it finds.

Events and markers are read as the manual describes them, without the code of `mnc`.
"""

import json
from collections import Counter, defaultdict
from functools import lru_cache
from itertools import pairwise

from tests.fakes.virtual_time import BEGIN_S, unix_time
from tests.stage.simulation.world import BUSY, COLLECTIONS, QUIET, TENANTS

from mnc.model import WRITES, ResumeToken


def exactly_once_and_in_order(world):
    """The stream has stored what MongoDB has committed; for a paused collection, a prefix of it."""
    events = _by_collection(world.stream.history, "cs")
    for name in COLLECTIONS:
        stored = [_token(it.payload) for it in events[name] if it.subject.split(".")[2] in WRITES]
        committed = world.source.tokens(name)
        if stored != (committed[: len(stored)] if name in world.paused else committed):
            missing, repeated = len({*committed} - {*stored}), len(stored) - len({*stored})
            yield f"the events of {name} differ: {missing} missing, {repeated} duplicated"


def markers_never_go_back(world):
    """A marker never has an earlier position or epoch than the marker before it.

    Otherwise a former owner has passed the fence, and a restart may publish events again.
    """
    for name, markers in _by_collection(world.stream.history, "cs_position").items():
        for before, after in pairwise(markers):
            old, new = json.loads(before.payload), json.loads(after.payload)
            if ResumeToken(new["token"]) < ResumeToken(old["token"]):
                yield f"{_describe(after)} moves {name} back to an earlier position"
            if new["epoch"] < old["epoch"]:
                yield f"{_describe(after)} moves {name} back to an earlier epoch"


def pauses_hold(world):
    """Until it is resumed, a collection with a paused marker gets no marker without the pause."""
    for name, markers in _by_collection(world.stream.history, "cs_position").items():
        for before, after in pairwise(markers):
            if "paused" in json.loads(before.payload).keys() - json.loads(after.payload):
                yield f"{_describe(after)} ends the pause of {name}"


def snapshots_are_complete(world):
    """A snapshot has each document once. Only a loss of messages may make it start over."""
    events = _by_collection(world.stream.history, "cs")
    for name, requests in world.snapshots.items():
        counts = Counter(_read_ids(events[name]))
        # A later request may only have set the rate of the snapshot in progress.
        if missing := requests[0] - counts.keys():
            yield f"the snapshot of {name} lacks {len(missing)} documents"
        if max(counts.values(), default=0) > len(requests) and not world.lost:
            yield f"a snapshot of {name} repeats a document"


def links_lead_to_the_previous_event(world):
    """`Mnc-Previous` points to the previous event, which lets consumers detect a loss.

    Tenants are exempt, because their links start over after a retirement.
    """
    events = _by_collection(world.stream.history, "cs")
    for name in BUSY + QUIET:
        for previous, event in pairwise(events[name]):
            link = int(event.headers.get("Mnc-Previous", previous.stream_seq))
            if previous.stream_seq != (event.stream_seq + link if link < 0 else link):
                yield f"{_describe(event)} has the wrong link for {name}: {link}"


def checkpoints_skip_nothing(world, checkpoints):
    """No checkpoint is ahead of an unpublished change, which a crash right now would lose."""
    events = _by_collection([*world.stream.history, *world.lost], "cs")
    for namespace, checkpoint in checkpoints.items():
        name = namespace.collection
        waiting = {*world.source.tokens(name)} - {_token(it.payload) for it in events[name]}
        if waiting and min(waiting) <= checkpoint.position.token:
            yield f"the checkpoint of {name} is ahead of an unpublished change"


def a_wait_is_never_early(world, committed, requested, handled):
    """When `mnc wait` returns, everything from before its start is published and handled.

    By collection, `committed` has the tokens of those changes, and `requested` the ids that a
    snapshot must have. `handled` has the consumer's messages, or is None with `--stream-only`.

    A wait doesn't cover the repair of a stream that has lost messages. So those count as published,
    and the consumer is exempt after such a loss.
    """
    reached = {"published": [*world.stream.history, *world.lost]}
    if handled is not None and not world.lost:
        reached["handled"] = handled
    for stage, messages in reached.items():
        events = _by_collection(messages, "cs")
        for name, tokens in committed.items():
            if missing := {*tokens} - {_token(it.payload) for it in events[name]}:
                yield f"a wait has returned before {len(missing)} changes of {name} were {stage}"
        for name, ids in requested.items():
            if ids - {*_read_ids(events[name])}:
                yield f"a wait has returned before the snapshot of {name} was {stage}"


def checkpoints_advance(world, checkpoints):
    """Checkpoints stay recent, so that an idle collection's position doesn't leave the oplog."""
    for namespace, checkpoint in checkpoints.items():
        age_s = unix_time() - checkpoint.position.token.cluster_time.seconds
        if age_s > 45 and namespace.collection not in world.paused:
            yield f"the checkpoint of {namespace.collection} is {age_s:.0f} s old"


def markers_are_renewed(world):
    """Markers stay recent, because a starting nats-server removes those beyond the maximum age."""
    markers = _by_collection(world.stream.messages, "cs_position")
    for name in sorted(markers.keys() - {*TENANTS}) if world.setup.max_age_s else ():
        age_s = unix_time() - markers[name][-1].stored_at_s
        if age_s > world.setup.max_age_s / 3:
            yield f"the marker of {name} is {age_s:.0f} s old"


def the_cluster_is_healthy(world):
    """Every instance is ready, every collection has one owner, and dropped tenants are retired."""
    for instance in world.instances:
        for reason in instance.service.probes.readiness():
            yield f"{instance} isn't ready: {reason}"
    existing = {*BUSY, *QUIET, *world.source.collections()}
    for name in COLLECTIONS:
        owners, expected = len(world.owners_of(name)), int(name in existing | world.paused)
        if owners != expected:
            yield f"{name} has {owners} owners instead of {expected}"


def nothing_is_unexpected(logs):
    """No unexpected error is logged. The service's automatic restarts must not hide a bug."""
    for line in logs:
        if "traceback" in line or line["event"] == "service.task_failed":
            yield f"{line['event']}: {line.get('traceback') or line['error']}"


def _describe(message):
    """Name a message with the time at which the trace shows its cause."""
    return f"message {message.stream_seq} at {message.stored_at_s - BEGIN_S:.3f}"


def _read_ids(events):
    subjects = (it.subject.partition(".read.") for it in events)
    return [int(key) for _, is_read, key in subjects if is_read]


def _by_collection(messages, first_token):
    found = defaultdict(list)
    for message in messages:
        first, name, *_ = message.subject.split(".")
        if first == first_token:
            found[name].append(message)
    return found


@lru_cache(10_000)
def _token(payload):
    return ResumeToken(json.loads(payload)["_id"]["_data"])

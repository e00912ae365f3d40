"""Listings of a worker's consumer, and the verdicts that follow from them."""

from datetime import UTC, datetime
from types import SimpleNamespace

from mnc.config import load_settings
from mnc.nats.config.stream_info import StreamConfig
from mnc.nats.read.durable_consumers import ListedConsumer, Unacknowledged
from mnc.workers.progress import ConsumerProgress, Worker

DAY_S = 86_400
SETTINGS = load_settings({"MONGO_URI": "mongodb://127.0.0.1/shop", "MONGO_WATCH_COLLECTIONS": "*"})
_CONFIG = StreamConfig.of({"name": "cs", "max_age": 9 * DAY_S * 10**9})


def stamp(at_s):
    return datetime.fromtimestamp(at_s, UTC).isoformat()


def reported(words, *, at_s, pin="p", deliveries=0):
    """Return the argument of `listed` for a replica's note."""
    return {"report": f"{words} pin={pin} at={stamp(at_s)} deliveries={deliveries}"}


def listed(at_s=0, *, name="mailer", floor=0, held=0, waiting=0, **facts):
    """Return a consumer that has acknowledged `floor` messages, and has delivered `held` more."""
    get = facts.get
    notes = {"mnc.worker": "mailer", "mnc.collection": "users"}
    notes |= {"mnc.report": facts["report"]} if "report" in facts else {}
    config = {
        "ack_policy": "explicit",
        "ack_wait": get("ack_wait_s", 30) * 10**9,
        "max_ack_pending": get("window", 1000),
        "filter_subject": get("subject", "cs.users.>"),
        "metadata": {} if get("is_plain") else notes | get("notes", {}),
    }

    def position(seq, repeats, active_s):
        return {"stream_seq": seq, "consumer_seq": seq + repeats, "last_active": stamp(active_s)}

    return ListedConsumer.of(
        {
            "name": name,
            "created": stamp(get("created_s", 0)),
            "ts": stamp(at_s),
            "config": config,
            "delivered": position(floor + held, get("repeats", 0), get("delivered_s", 0)),
            "ack_floor": position(floor, 0, get("acknowledged_s", 0)),
            "num_ack_pending": held,
            "paused": get("is_paused"),
            "num_pending": waiting,
            "num_redelivered": held if get("repeats") else 0,
            "num_waiting": get("pulls", 1),
            "priority_groups": [{"pinned_client_id": get("pin", "p")}],
        }
    )


def watch(times_s, *partitions):
    """Yield the worker after each look, as `ConsumerWatch` would find it.

    Each partition is a function from the time to the arguments of `listed`. Two more are
    `stored_s`, the time of the oldest pending event, and the stream's `first_seq`.
    """
    watched = {}
    for at_s in times_s:
        for number, facts_at in enumerate(partitions):
            facts = facts_at(at_s)
            consumer = listed(at_s, **facts)
            state = SimpleNamespace(first_seq=facts.get("first_seq", 1), last_seq=10**9)
            info = SimpleNamespace(broker_time_s=at_s, state=state, config=_CONFIG)
            had_backlog = number in watched and watched[number].consumer.backlog
            progress = watched.setdefault(number, ConsumerProgress(consumer, retention_s=9 * DAY_S))
            progress.update(consumer, info, is_purged=False)
            if had_backlog and consumer.backlog and progress.oldest is None:
                oldest = Unacknowledged(consumer.next_seq, facts.get("stored_s", 0), True, "", 0)
                progress.found(oldest, info)
                progress.searched_at = at_s
        yield Worker(SETTINGS.subjects_of("cs"), [*watched.values()])


def glance(at_s, *partitions):
    """Return a worker whose partitions don't change, as a command's two looks find it."""
    *_, worker = watch([at_s - 2, at_s], *(lambda _, it=it: it for it in partitions))
    return worker

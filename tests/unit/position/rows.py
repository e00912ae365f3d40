"""Builders for the table-driven tests of `plan_relocation` and `plan_start`."""

from typing import NamedTuple

from tests.fakes.values import NAMESPACE, token

from mnc.errors import MncError, PositionLostError
from mnc.model import ResumeToken, Snapshot
from mnc.position.inputs import Policy, Stored
from mnc.position.model import (
    BucketGeneration,
    LaneProgress,
    Marker,
    Position,
    SavedCheckpoint,
    StreamPosition,
)
from mnc.position.plan import ReportLostRewind
from mnc.position.questions import EventLoss, HistoryLoss, Question, decide

ID, FENCE = "ours", 40
NOW = ResumeToken.before(1_700_000_099)
LOST = PositionLostError("lost")
GENERATION = BucketGeneration("digest", 12, "old")


def at(number, **fields):
    return Position(token=token(number), **fields)


def marker_at(position, **fields):
    usual = {"database": NAMESPACE.database, "checkpoints_id": ID}
    return Marker(position=position, **usual | fields)


def stream_at(position, **fields):
    return StreamPosition.at(marker_at(position, **fields), FENCE)


def progress_at(position, stream_seq=0, generation=None):
    return LaneProgress(position=position, stream_seq=stream_seq, generation=generation)


def saved_at(position, *, first=1, **fields):
    usual = {"stream_seq": 30, "checkpoints_id": ID, "first": progress_at(at(first))}
    return SavedCheckpoint(position=position, **usual | fields)


def history(number, *, loss=None, event_loss=None):
    """Return the answers about whether MongoDB can continue after event `number`."""
    answers = {HistoryLoss(token(number).cluster_time): loss}
    return answers if loss else answers | {EventLoss(token(number)): event_loss}


def with_snapshot(position, **fields):
    return position.begin(Snapshot(position.token, **fields))


class Row(NamedTuple):
    stored: Stored
    plan: tuple
    """The steps and the outcome. An error is given by its type."""
    answers: dict = {}  # noqa: RUF012 - never changed
    """Exactly the questions that are asked, in order, except for those `known` to `planned`."""
    policy: dict = {}  # noqa: RUF012 - never changed


def planned(planner, row, known):
    """Run a planner. Return its plan as in `Row.plan`, and its questions not in `known`."""
    policy, answers = Policy(namespace=NAMESPACE, **row.policy), {}
    while isinstance(plan := decide(planner, row.stored, policy, known | answers), Question):
        answers[plan] = row.answers[plan]
    steps = [
        ReportLostRewind(type(it.error)) if isinstance(it, ReportLostRewind) else it
        for it in plan.steps
    ]
    outcome = plan.outcome
    return (steps, type(outcome) if isinstance(outcome, MncError) else outcome), list(answers)

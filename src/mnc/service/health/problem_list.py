"""The one list of an instance's problems, from which every signal is derived."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

from mnc.errors import Reason
from mnc.lifecycle import Lifecycles
from mnc.mongo.connection.client import MongoConnection
from mnc.nats.connection.session import NatsSession
from mnc.problems import Kind, Problem, Readiness

Source = Callable[[], Iterable[Problem | None]]
"""Returns a part's present problems without I/O. Other tasks may run while they are iterated."""


@dataclass(frozen=True, kw_only=True)
class ProblemList:
    """Collects the problems. The cost doesn't depend on the number of healthy collections."""

    lanes: Lifecycles
    of_instance: Sequence[Source]
    of_data: Sequence[Source]
    """The sources that may have a problem for each collection. They never affect readiness."""

    def __iter__(self) -> Iterator[Problem]:
        return chain(_ask(self.of_instance), self._of_lanes(), _ask(self.of_data))

    def unready_because(self) -> Sequence[Problem]:
        """Return the problems that make the instance unready, after those that explain them."""
        found = [*_ask(self.of_instance), *self._of_lanes()]
        blocking = [it for it in found if it.kind.readiness is Readiness.UNREADY]
        causes = [it for it in found if it.kind.readiness is Readiness.EXPLAINS]
        return [*causes, *blocking] if blocking else []

    def _of_lanes(self) -> Iterator[Problem]:
        return filter(None, (lane.problem() for lane in tuple(self.lanes.unwell())))


def _ask(sources: Iterable[Source]) -> Iterator[Problem]:
    return (problem for source in sources for problem in source() if problem is not None)


def connection_problems(mongo: MongoConnection, session: NatsSession) -> Iterator[Problem]:
    """Yield what the connections know about their servers, even if no change is waiting."""
    if (error := session.last_error) is not None:
        yield Problem(Kind.NATS_UNREACHABLE, Reason(f"{Kind.NATS_UNREACHABLE.cause}: {error}"))
    for delay in filter(None, (mongo.known_delay(), *mongo.replica_set.warnings())):
        yield Problem(Kind.MONGO_DELAYED, delay)

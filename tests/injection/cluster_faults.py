"""Faults of a cluster, its network and its servers. Each function also ends its fault."""

from collections.abc import Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from tests.injection.faults import (
    BOTH_WAYS,
    ONE_WAY,
    Freeze,
    Heal,
    Hold,
    Kill,
    Refuse,
    Start,
    Swallow,
    Thaw,
)
from tests.injection.processes import ServerTarget
from tests.injection.proxy import ThreadedProxy, nats_url, threaded
from tests.support.cluster import SIZE, Cluster
from tests.support.servers import reload

COLLECTIONS = ("users", "movies", "orders", "films")

_PASSWORD = "mnc"  # noqa: S105 - of a server that lives for one test

_MOST_CHANGES = 12
"""While a broker restarts, the collections of two instances may move away and back."""

# The operator is the test itself.
_LOGINS = """
accounts: {{
  A: {{
    jetstream: enabled
    users: [
      {{user: operator, password: operator}}
      {instances}
    ]
  }}
}}
no_auth_user: operator
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scene:
    """A cluster with servers of its own. Each instance has its own link and login."""

    cluster: Cluster
    links: Sequence[ThreadedProxy]
    """The link of each instance to the broker."""
    broker: ServerTarget
    mongod: ServerTarget

    def run_for(self, seconds):
        next(iter(self.cluster.instances.values())).run_for(seconds)

    def deny(self, number, *ways):
        reload(self.broker.server, _logins({number: ways}))

    def permit(self):
        reload(self.broker.server, _logins({}))


def _logins(denied):
    def instance(number):
        permissions = ", ".join(
            f'{way}: {{deny: ["mnc.cluster.>"]}}' for way in denied.get(number, ())
        )
        return f"{{user: mnc-{number}, password: {_PASSWORD}, permissions: {{{permissions}}}}}"

    return _LOGINS.format(instances="\n      ".join(map(instance, range(SIZE))))


@contextmanager
def set_scene(deploy, folder, *, start_mongod, start_nats):
    """Start servers and a cluster, and wait until it is ready."""
    mongod = start_mongod()
    broker = start_nats(extra_config=_logins({}))
    with ExitStack() as stack:
        links = [stack.enter_context(threaded(broker.port, seed=n)) for n in range(SIZE)]
        deployment = deploy(mongod=mongod, nats_server=broker, collections=COLLECTIONS)
        cluster = Cluster(
            deployment,
            folder=folder,
            own={
                number: {
                    "NATS_SERVER_URL": nats_url(link.port),
                    "NATS_USER": f"mnc-{number}",
                    "NATS_PASSWORD": _PASSWORD,
                    "NATS_ACK_TIMEOUT_S": "1",
                }
                for number, link in enumerate(links)
            },
        )
        cluster.wait_working()
        yield Scene(
            cluster=cluster,
            links=links,
            broker=ServerTarget(
                broker,
                start=lambda server: start_nats(
                    server.data_dir, port=server.port, extra_config=_logins({})
                ),
            ),
            mongod=ServerTarget(
                mongod, start=lambda server: start_mongod(server.data_dir, port=server.port)
            ),
        )
        deployment.kill()  # before the links end, which it would log as errors


# --- instances --------------------------------------------------------------------------------


def kill_one(scene, rng):
    number = rng.randrange(SIZE)
    scene.cluster.kill(number)
    scene.run_for(rng.uniform(0.0, 2.0))
    scene.cluster.start(number)


def freeze_one(scene, rng):
    """Freeze an instance, sometimes long enough for others to take over."""
    number = rng.randrange(SIZE)
    scene.cluster.instances[number].pause()
    scene.run_for(rng.uniform(0.1, 3.0))
    scene.cluster.instances[number].resume()


def stop_one(scene, rng):
    number = rng.randrange(SIZE)
    scene.cluster.stop(number)
    scene.run_for(rng.uniform(0.0, 1.0))
    scene.cluster.start(number)


def wipe_one(scene, rng):
    number = rng.randrange(SIZE)
    scene.cluster.kill(number)
    scene.cluster.wipe(number)
    scene.run_for(rng.uniform(0.0, 1.0))
    scene.cluster.start(number)
    scene.cluster.wait_whole()  # or the next fault might take the majority


def kill_all(scene, rng):
    for number in range(SIZE):
        scene.cluster.kill(number)
    for number in rng.sample(range(SIZE), SIZE):
        scene.cluster.start(number).run_for(rng.uniform(0.0, 0.5))


# --- the network ------------------------------------------------------------------------------


def break_one_link(scene, rng):
    """Cut an instance off from the broker, or silently block its link in one direction or both."""
    directions = rng.choice((BOTH_WAYS, *ONE_WAY))
    faults = Refuse(cut=True), Swallow(directions=directions), Hold(directions=directions)
    link = rng.choice(scene.links)
    link.inject(rng.choice(faults))
    scene.run_for(rng.uniform(0.1, 5.0))
    link.inject(Heal())


# --- permissions: members can't talk while JetStream works -----------------------------------


def deny_one(scene, rng):
    """Deny an instance the permission to send cluster messages, to receive them, or both."""
    ways = rng.choice((["publish"], ["subscribe"], ["publish", "subscribe"]))
    scene.deny(rng.randrange(SIZE), *ways)
    scene.run_for(rng.uniform(0.5, 3.0))
    scene.permit()


# --- servers ----------------------------------------------------------------------------------


def restart_broker(scene, rng):
    """Kill the broker, start it again, and check that few collections have moved."""
    changes = scene.cluster.assignments()
    scene.broker.inject(Kill())
    scene.run_for(rng.uniform(0.0, 2.0))
    scene.broker.inject(Start())
    scene.cluster.wait_working()
    assert scene.cluster.assignments() - changes <= _MOST_CHANGES


def freeze_broker(scene, rng):
    """Freeze the broker, sometimes long enough for instances to notice."""
    scene.broker.inject(Freeze())
    scene.run_for(rng.uniform(0.1, 5.0))
    scene.broker.inject(Thaw())


def elect_without_mongod(scene, rng):
    begin, end = rng.choice(((Freeze(), Thaw()), (Kill(), Start())))
    scene.mongod.inject(begin)
    number = scene.cluster.leader()
    scene.cluster.kill(number)
    scene.run_for(rng.uniform(0.0, 2.0))
    scene.cluster.leader()
    scene.cluster.start(number)
    scene.mongod.inject(end)


CLUSTER_FAULTS = (
    kill_one,
    freeze_one,
    stop_one,
    wipe_one,
    kill_all,
    break_one_link,
    deny_one,
    restart_broker,
    freeze_broker,
    elect_without_mongod,
)

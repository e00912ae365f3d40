"""A cluster under test: several instances of one deployment, which share the collections."""

import shutil
from contextlib import closing

import httpx
from tests.support.waiting import wait_until

from mnc.cluster.storage import Storage

SIZE = 3

_FORMED_S = 60.0


class Cluster:
    """Instances numbered from 0. `settings` apply to all; `own` adds settings per instance."""

    def __init__(self, deployment, *, folder, instances=SIZE, own=None):
        self.deployment = deployment
        self.instances = {}
        self.runs = []
        """Every process that was started so far."""
        self._folder = folder
        self._own = own or {}
        for number in range(instances):
            self.start(number)

    # --- what is done to it ----------------------------------------------------------------------

    def start(self, number, **settings):
        """Start an instance on its previous disk; `settings` apply only to this process."""
        instance = self.deployment.start(
            RAFT_CLUSTER_SIZE=str(SIZE),
            RAFT_CLUSTER_NAME=self.deployment.stream,
            RAFT_NODE_NAME=f"mnc-{number}",
            RAFT_LOG_PATH=str(self._path(number)),
            **self._own.get(number, {}),
            **settings,
        )
        self.instances[number] = instance
        self.runs.append(instance)
        return instance

    def kill(self, number):
        self.instances.pop(number).kill()

    def stop(self, number):
        assert self.instances.pop(number).terminate() == 0

    def wipe(self, number):
        assert number not in self.instances
        shutil.rmtree(self._path(number))

    # --- what it says ----------------------------------------------------------------------------

    def status(self, number):
        """Return an instance's view of the cluster; empty if it doesn't answer."""
        try:
            status = self.instances[number].get("/status").json()["cluster"]
        except httpx.TransportError:
            return {}
        return status

    def leader(self):
        """Wait for a leader that other instances recognise, and return its number."""
        found = []

        def elect():
            statuses = {number: self.status(number) for number in self.instances}
            leaders = {status.get("leader") for status in statuses.values()}
            found[:] = [
                number
                for number, status in statuses.items()
                if status and leaders == {status["node"]}
            ]
            return bool(found)

        wait_until(elect, timeout_s=_FORMED_S, what="a leader that all know")
        return found[0]

    def owners(self):
        """Return the owner of each collection, as each instance reports for itself."""
        return {
            lane["collection"].partition(".")[2]: number
            for number, instance in self.instances.items()
            for lane in instance.get("/status").json()["collections"]
            if lane["state"] == "capturing"
        }

    def wait_working(self, *, timeout_s=_FORMED_S):
        """Wait until every collection is captured by one instance, and all are ready."""

        def is_working():
            captured = [
                lane["collection"]
                for instance in self.instances.values()
                for lane in instance.get("/status").json()["collections"]
                if lane["state"] == "capturing"
            ]
            return len(captured) == len(set(captured)) == len(self.deployment.collections) and all(
                not instance.reasons() for instance in self.instances.values()
            )

        wait_until(is_working, timeout_s=timeout_s, what="each collection to have one owner")

    def assignments(self):
        """Return how often the assignment of any process has changed."""
        return sum(len(run.log("cluster.assigned")) for run in self.runs)

    def voters(self):
        """Return the running instances that are voters, according to the leader."""
        members = self.status(self.leader()).get("members", ())
        voting = {member["node"] for member in members if member["votes"]}
        return {number for number in self.instances if self.status(number).get("node") in voting}

    def wait_whole(self):
        """Wait for the full number of running voters, so that any one of them may fail."""
        wait_until(
            lambda: len(self.voters()) == SIZE, timeout_s=_FORMED_S, what="all who run to vote"
        )

    def groups_entered(self):
        """Return the groups that any process has ever entered, each once."""
        return sorted({line["group"] for run in self.runs for line in run.log("cluster.entered")})

    def snapshot_bytes(self, number):
        """Return the size of the Raft snapshot on the disk of an instance that doesn't run."""
        with closing(Storage.open(self._path(number))) as storage:
            return len(storage.load().snapshot.data)

    def _path(self, number):
        return self._folder / f"{self.deployment.stream}-raft-{number}"

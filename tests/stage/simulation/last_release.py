"""Lets a simulated instance run the last release's `mnc.cluster`, beside instances of this one.

The rest of the instance is this version's. Instances of the two versions only exchange bytes.
"""

import importlib
import sys
from functools import cache
from unittest.mock import patch

from tests.support.released import LAST_RELEASE, released_checkout

import mnc.cluster
from mnc.service import cluster_member


def released_cluster_code():
    """Return a context in which a new `ClusterMember` gets the last release's node."""
    node = _import_node()
    return patch.multiple(cluster_member, Node=node.Node, NatsTransport=node.NatsTransport)


@cache
def _import_node():
    folder = released_checkout(LAST_RELEASE) / "src" / "mnc" / "cluster"
    with patch.dict(sys.modules), patch.dict(vars(mnc.cluster), __path__=[str(folder)]):
        modules = {name for name in sys.modules if name.startswith("mnc.cluster.")}
        for name in modules - {"mnc.cluster.status"}:  # its view is what the service reads
            del sys.modules[name]
            delattr(mnc.cluster, name.removeprefix("mnc.cluster."))
        return importlib.import_module("mnc.cluster.node")

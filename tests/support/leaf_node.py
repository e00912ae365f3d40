"""A hub with JetStream in the domain `hub`, and a leaf node in front of it."""

import re

_HUB = """
server_name: hub, jetstream {{ domain: hub }}
leafnodes {{ listen: "127.0.0.1:-1", no_advertise: true }}
no_auth_user: app
accounts {{ APP {{ jetstream: enabled, users: [{{user: app, password: app}}], {limits} }} }}
"""


class LeafNode:
    """Clients connect to `url`, and tests look at the stream through `hub`."""

    def __init__(self, start, *, hub_max_payload=None, config="", link=lambda port: port):
        """`link` returns the port through which the leaf node reaches the hub's."""
        limits = f"limits {{ max_payload: {hub_max_payload} }}" if hub_max_payload else ""
        self.hub = start(extra_config=_HUB.format(limits=limits))
        remote = f"nats-leaf://app:app@127.0.0.1:{link(leaf_port(self.hub))}"
        self._leaf = start(
            jetstream=False,
            extra_config=f'server_name: leaf\n{config}\nleafnodes {{ remotes: [{{ url: "{remote}", '
            "compression: off }] }",
        )
        self.url = self._leaf.url
        self.hub.wait_until(
            lambda: self.hub.has_logged("Leafnode connection created"), timeout_s=30
        )

    @property
    def disconnects(self):
        """How often the leaf node has lost its hub."""
        return self._leaf.log_text().count("Leafnode connection closed")


def leaf_port(server):
    (port,) = re.findall(r"leafnode connections on 127.0.0.1:(\d+)", server.log_text())
    return int(port)

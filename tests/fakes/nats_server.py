"""A nats-server without sockets: it passes messages to its clients and to `FakeJetStream`."""

import json

from tests.fakes.jetstream import VERSION, FakeJetStream, Message, matches

MAX_PAYLOAD_BYTES = 1024 * 1024


class FakeNatsServer:
    def __init__(self, clock, *, is_cluster=False):
        """See `FakeJetStream` for the arguments."""
        self.jetstream = FakeJetStream(clock, is_cluster=is_cluster)
        self.clients = []
        """Each has `subscriptions`, which are subjects, and `deliver(subscription, message)`."""

    def publish(self, message):
        """Handle a client's message. A request that nobody receives gets "no responders"."""
        is_received = self._deliver(message)
        if message.subject == "$SYS.REQ.ACCOUNT.PING.STATZ":
            self.answer(message, {"server": {"name": "fake", "ver": VERSION, "jetstream": True}})
        elif self.jetstream.listens_to(message.subject):
            self.answer(message, self.jetstream.handle(message))
        elif message.reply and not is_received:
            self._deliver(Message(message.reply, headers={"Status": "503"}))

    def answer(self, request, answer):
        if request.reply and answer is not None:
            self._deliver(Message(request.reply, json.dumps(answer).encode()))

    def _deliver(self, message):
        """Return whether anybody has subscribed to the message."""
        found = [
            (client, subject)
            for client in self.clients
            for subject in client.subscriptions
            if matches(subject, message.subject)
        ]
        for client, subject in found:
            client.deliver(subject, message)
        return bool(found)


def read_message(line, file):
    """Return the message that begins with a PUB or HPUB `line`, and continues in a binary file."""
    verb, subject, *fields = line.decode().split()
    size = int(fields.pop())
    block = file.read(int(fields.pop()) if verb == "HPUB" else 0)
    pairs = (it.partition(":") for it in block.decode().split("\r\n")[1:] if it)
    headers = {name: value.strip() for name, _, value in pairs}
    return Message(subject, file.read(size - len(block) + 2)[:-2], headers, "".join(fields))

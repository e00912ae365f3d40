"""An earlier answer stands in for a late one, but never for a prompt one."""

import socket
from queue import SimpleQueue
from uuid import uuid4

import pytest

from mnc import name_lookup


@pytest.fixture
def look_up(monkeypatch):
    """Return a function that looks one name up while DNS gives an answer, or none."""
    answers, host = SimpleQueue(), f"{uuid4().hex}.test"

    def system(*_, **__):
        if isinstance(answer := answers.get(), Exception):
            raise answer
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (answer, 1))]

    def with_answer(answer=None):
        for name in "LATE_S", "_DEADLINE_S":
            monkeypatch.setattr(name_lookup, name, 60 if answer else 0)
        if answer:
            answers.put(answer)
        return name_lookup.getaddrinfo(host, 1, type=socket.SOCK_STREAM)[0][4][0]

    monkeypatch.setattr(name_lookup, "_system_getaddrinfo", system)
    yield with_answer
    answers.put("")


def test_a_changed_address_applies_at_once_and_bridges_a_late_answer(look_up):
    assert look_up("127.0.0.1") == "127.0.0.1"
    assert look_up("127.0.0.2") == "127.0.0.2"
    assert look_up() == "127.0.0.2"


def test_an_old_address_is_not_used(look_up, monkeypatch):
    monkeypatch.setattr(name_lookup, "_RECENT_S", 0)
    look_up("127.0.0.1")
    with pytest.raises(socket.gaierror, match="DNS doesn't answer"):
        look_up()


def test_the_address_of_a_removed_name_is_not_used(look_up):
    look_up("127.0.0.1")
    with pytest.raises(socket.gaierror, match="unknown"):
        look_up(socket.gaierror(socket.EAI_NONAME, "unknown"))
    with pytest.raises(socket.gaierror, match="DNS doesn't answer"):
        look_up()

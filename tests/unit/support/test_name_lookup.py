"""A cached address is used when DNS is slow, but never when DNS responds promptly."""

import socket
from queue import SimpleQueue
from uuid import uuid4

import pytest

from mnc.support import name_lookup


@pytest.fixture
def look_up(monkeypatch):
    """Return a function that resolves one name, given a fake DNS response or None for a timeout."""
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


def test_a_new_dns_address_is_used_at_once_and_reused_when_dns_times_out(look_up):
    """Every lookup queries DNS, and the most recent answer is only a fallback for a timeout."""
    assert look_up("127.0.0.1") == "127.0.0.1"
    assert look_up("127.0.0.2") == "127.0.0.2"
    assert look_up() == "127.0.0.2"


def test_an_expired_cached_address_is_not_used_when_dns_times_out(look_up, monkeypatch):
    monkeypatch.setattr(name_lookup, "_RECENT_S", 0)
    look_up("127.0.0.1")
    with pytest.raises(socket.gaierror, match="DNS doesn't answer"):
        look_up()


def test_a_cached_address_is_discarded_once_dns_reports_the_name_as_unknown(look_up):
    look_up("127.0.0.1")
    with pytest.raises(socket.gaierror, match="unknown"):
        look_up(socket.gaierror(socket.EAI_NONAME, "unknown"))
    with pytest.raises(socket.gaierror, match="DNS doesn't answer"):
        look_up()

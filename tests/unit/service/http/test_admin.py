"""Only those who know the token can change something, and only from the page."""

import pytest
from starlette.exceptions import HTTPException

from mnc.service.http.admin import (
    SESSION_S,
    Login,
    is_same_origin,
)

KEY = "a token for tests"


class Clock:
    """Unix time, as the test sets it."""

    now = 1_700_000_000.5

    def __call__(self):
        return self.now


def test_a_session_ends_by_itself():
    """After twelve hours, one has to sign in again."""
    clock = Clock()
    login = Login(KEY, clock=clock)
    cookie = login.session(KEY, address="1")
    assert login.is_valid(cookie)
    clock.now += SESSION_S - 1
    assert login.is_valid(cookie)
    clock.now += 1
    assert not login.is_valid(cookie)


def test_instances_with_the_same_token_accept_a_session():
    """A load balancer may choose any of them; another token ends all sessions."""
    cookie = Login(KEY).session(KEY, address="1")
    assert Login(KEY).is_valid(cookie)
    assert not Login("another token than before").is_valid(cookie)


@pytest.mark.parametrize("cookie", ["", ".", "é", "99999999999", "99999999999.", "x.y", "9" * 9999])
def test_a_made_up_cookie_is_no_session(cookie):
    """Whatever a client sends, it isn't signed."""
    assert not Login(KEY).is_valid(cookie)


def test_a_session_can_not_be_prolonged():
    """Its end is signed, too."""
    login = Login(KEY)
    end, _, signature = login.session(KEY, address="1").partition(".")
    assert not login.is_valid(f"{int(end) + 1}.{signature}")


def test_trying_tokens_takes_too_long():
    """After five wrong tokens an address has to wait, and others don't."""
    clock = Clock()
    login = Login(KEY, clock=clock)
    for guess in ("", "é", KEY[:-1], KEY + " ", "x" * 4000):
        with pytest.raises(HTTPException, match="doesn't match HTTP_ADMIN_TOKEN"):
            login.session(guess, address="1")
    with pytest.raises(HTTPException, match="Too many"):
        login.session(KEY, address="1")
    assert login.session(KEY, address="2")
    clock.now += 60
    assert login.session(KEY, address="1")


def test_addresses_are_forgotten():
    """Many addresses with wrong tokens take little memory."""
    login = Login(KEY)
    for address in range(3000):
        with pytest.raises(HTTPException, match="doesn't match HTTP_ADMIN_TOKEN"):
            login.session("wrong", address=str(address))
    assert len(login._failures) == 1000


@pytest.mark.parametrize(
    ("headers", "is_own"),
    [
        ({"sec-fetch-site": "same-origin"}, True),
        ({"sec-fetch-site": "same-site", "origin": "http://mnc:3000"}, False),
        ({"sec-fetch-site": "cross-site"}, False),
        ({"sec-fetch-site": "none"}, False),
        ({"origin": "http://mnc:3000"}, True),
        ({"origin": "http://mnc:3001"}, False),
        ({"origin": "http://evil.example"}, False),
        ({"origin": "null"}, False),
        ({}, False),
    ],
)
def test_only_the_page_may_ask(headers, is_own):
    """Another site can't use the session of somebody who is signed in."""
    assert is_same_origin({"host": "mnc:3000", **headers}) is is_own

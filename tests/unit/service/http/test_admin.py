"""Admin actions require the admin token, and must come from the web UI's own origin."""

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


def test_an_admin_session_expires_after_twelve_hours():
    """The session cookie is valid until its last second, and then the user must sign in again."""
    clock = Clock()
    login = Login(KEY, clock=clock)
    cookie = login.session(KEY, address="1")
    assert login.is_valid(cookie)
    clock.now += SESSION_S - 1
    assert login.is_valid(cookie)
    clock.now += 1
    assert not login.is_valid(cookie)


def test_a_session_is_valid_on_all_instances_with_the_same_admin_token():
    """A load balancer may pick any instance. Changing the token invalidates all sessions."""
    cookie = Login(KEY).session(KEY, address="1")
    assert Login(KEY).is_valid(cookie)
    assert not Login("another token than before").is_valid(cookie)


@pytest.mark.parametrize("cookie", ["", ".", "é", "99999999999", "99999999999.", "x.y", "9" * 9999])
def test_an_unsigned_or_malformed_session_cookie_is_rejected(cookie):
    """Validation returns False for these cookies instead of raising an exception."""
    assert not Login(KEY).is_valid(cookie)


def test_a_session_cookie_with_a_modified_expiry_time_is_rejected():
    """The cookie's signature covers the expiry time."""
    login = Login(KEY)
    end, _, signature = login.session(KEY, address="1").partition(".")
    assert not login.is_valid(f"{int(end) + 1}.{signature}")


def test_failed_logins_are_rate_limited_per_address():
    """After five wrong tokens, an address is blocked for a minute. Other addresses still work."""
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


def test_failed_logins_are_tracked_for_at_most_1000_addresses():
    """The limit bounds memory use when wrong tokens arrive from many addresses."""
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
def test_only_same_origin_requests_pass_the_csrf_check(headers, is_own):
    """Another site must not be able to use the session of a signed-in user."""
    assert is_same_origin({"host": "mnc:3000", **headers}) is is_own

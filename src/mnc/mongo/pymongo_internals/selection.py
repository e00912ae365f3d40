"""The types with which a read preference selects a server.

pymongo calls a `Preference` with a `Selection` of servers, and uses one of those that it returns.
`mnc.mongo.connection.read_member` overrides that undocumented call, because a cursor exists on only
one member, and a public read preference may choose another member for each command.
"""

from pymongo.read_preferences import _ServerMode as Preference
from pymongo.server_selectors import Selection

__all__ = ["Preference", "Selection"]

"""The connection to MongoDB, and its errors.

| Module | Contents |
| --- | --- |
| `client` | one pymongo client, used from threads |
| `cursor_hosts` | closing a cursor on the server that has it |
| `uri` | the options of MONGO_URI |
| `login` | the failures of passwordless logins |
| `read_member` | which member of a replica set is read, and how far its majority lags |
| `failures` | pymongo's errors, translated into `mnc.errors` |
"""

"""Find out how far back the oplog reaches.

| Module | Contents |
| --- | --- |
| `window` | where the oplog begins |
| `growth` | when an oplog that was never truncated will lose a position |
"""

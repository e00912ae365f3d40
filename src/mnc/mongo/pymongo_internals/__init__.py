"""Every use of a part of pymongo that isn't public, and so the reason to pin its minor version.

| Module | Contents | Why the public API isn't enough |
| --- | --- | --- |
| `liveness` | whether a silent connection is dead | Listeners can't see a reply arrive. |
| `pools` | replacing a server's connections | Only a whole client can be closed. |
| `selection` | the types of a custom read preference | No command can name its member. |
| `cursor_connection` | the connection that a cursor keeps | Each command selects a server again. |
| `get_more` | `getMore` on that connection | A command can't be sent ahead of its reply. |

The last two only save CPU and latency; add nothing else for speed. Without them, `ChangeCursor`
would still work through the public `command`, which contract tests cover.
`adaptive_timeout` uses nothing private: it has the deadlines of `liveness` and of the layers above.
`.ci/newest_drivers` shows whether a new version of pymongo breaks anything here.
"""

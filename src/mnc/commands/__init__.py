"""The command line, and the logic that only a command needs. Only `mnc.__main__` imports this.

| Module | Contents |
| --- | --- |
| `cli` | each command's options, output and exit code; `cli.entry_point` lists the commands |
| `check` | `mnc check` |
| `dead_letters` | `mnc dead-letters` |
| `embedded` | the servers of `mnc up` |
| `migration` | `mnc migrate` |
| `tail` | `mnc tail` |
| `verification` | `mnc verify` |
| `waiting` | `mnc wait` |
"""

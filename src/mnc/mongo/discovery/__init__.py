"""Find the collections to watch.

| Module | Contents |
| --- | --- |
| `collections` | the collections that the settings match or name |
| `contents` | whether a collection holds any connector's checkpoints |
| `name_history` | what discovery's events say about each name |
"""

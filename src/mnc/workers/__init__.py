"""Judge and repair workers from outside, through their durable consumers.

A worker has a consumer for each partition; docs/dev/worker-design.md describes them. Any other
durable consumer is treated as a worker with one partition.

| Module | Job |
| --- | --- |
| `layout` | reads and writes what a worker's consumers note about it |
| `audience` | decides which collections a worker reads |
| `cut_off` | finds the consumers whose collection has another stream or other subjects |
| `partition_changes` | decides whom a change of partitions affects |
| `partition_search` | reads the markers for that decision, and names the affected |
| `former_subjects` | decides which periods a consumer has missed, and which filters recover them |
| `report` | reads what the replicas report about failing changes |
| `diagnosis` | puts into words what holds a worker up, and the remedy |
| `pace` | tells losing ground from catching up |
| `progress` | derives a worker's state and its losses from successive listings |
| `partition_view` | describes each partition, and estimates the number of replicas |
| `skipping` | decides which changes may be skipped |
| `skip_note` | tells the replicas which changes were skipped |
| `restart` | finds out what a new start would skip or repeat |
| `selection` | the plan for another list of collections |
| `takeover` | gets the running replicas to leave, and waits for their calls |
| `requests` | skips changes, and creates, deletes or replaces consumers |
"""

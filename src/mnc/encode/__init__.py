"""Turn change events into NATS messages: subject, headers, message id and payload. No I/O.

Start with `event.py`, whose `Encoder` puts a message together. Changes, the documents of a snapshot
(`snapshot.py`) and the changes of a rewind (`rewind.py`) all go through that class.

| Part of a message      | Files                                              |
| ---------------------- | -------------------------------------------------- |
| subject                | `subject.py`, `document_id.py`                     |
| payload                | `payloads.py`, `bson_json.py`, `hidden_fields.py`  |
| headers                | `headers.py`, `progress_header.py`                 |
| message id             | `message_id.py`                                    |
| when something's wrong | `dead_letter.py`, `defects.py`, `needed_images.py` |

These files define what a message looks like. `_transcoder.c` is an optional, faster implementation
that writes the same bytes straight from BSON; `raw_events.py` and `plan.py` are its interface. A
change to the output has to be made in both, and `tests/unit/encode/test_raw_events.py` compares
them.
"""

"""Convert ids and documents to the types of pymongo, which is an optional dependency."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import unquote

from .names import to_id

_CONSTANTS: Final = {
    "true": True,
    "false": False,
    "null": None,
    "minKey": {"$minKey": 1},
    "maxKey": {"$maxKey": 1},
}


def to_bson(value: Any) -> Any:
    """Convert Extended JSON to what pymongo's `find` returns by default, but with dates in UTC."""
    try:
        from bson import json_util  # noqa: PLC0415
        from bson.codec_options import DatetimeConversion  # noqa: PLC0415
    except ImportError as error:
        raise ImportError("a change's BSON fields need pymongo: pip install pymongo") from error
    options = json_util.DEFAULT_JSON_OPTIONS.with_options(
        tz_aware=True, datetime_conversion=DatetimeConversion.DATETIME_AUTO
    )
    return json_util.loads(json.dumps(value), json_options=options)


def to_extended_json(token: str) -> Any:
    """Return the `_id` in a token, which has its types even if the payload is plain JSON.

    Raises ValueError for a hash, a regular expression and code.
    """
    parts = iter(re.findall(r"[^(),=]*[(=]|[^(),=]+|\)", token))
    return _value(next(parts), parts)


def _value(part: str, rest: Iterator[str]) -> Any:
    members = iter(rest.__next__, ")")
    if part == "d:(":
        return {unquote(name[:-1]): _value(next(rest), rest) for name in members}
    if part == "a:(":
        return [_value(each, rest) for each in members]
    text = unquote(part[2:])
    first, _, second = text.partition(":")
    match part[:2]:
        case "k:":
            return _CONSTANTS[text]
        case "f:":
            return {"$numberDouble": text}
        case "n:":
            return {"$numberDecimal": text}
        case "t:":
            return {"$date": text if "T" in text else {"$numberLong": text}}
        case "c:":
            return {"$timestamp": {"t": int(first), "i": int(second)}}
        case "b:":
            data = base64.b64encode(bytes.fromhex(second)).decode()
            return {"$binary": {"base64": data, "subType": first}}
    return to_id(part)

"""The command line's response types match the structs that the daemon encodes."""

from collections.abc import Iterator
from typing import TypedDict

import pytest
from msgspec import inspect

from meshd.explain.model import Explanation
from meshd.status import responses
from meshd.status.forecast import Forecast
from meshd.status.model import LedgerRow, Status

_UNLIMITED = {kind: kind() for kind in (inspect.StrType, inspect.IntType)}
"""Only the sender limits lengths and ranges."""


def mismatches(read: inspect.Type, sent: inspect.Type, path: str) -> Iterator[str]:
    """Yield the path of each field that is read but not sent, or sent with another type."""
    match read, sent:
        case inspect.TypedDictType(), inspect.StructType():
            fields = {one.encode_name: one.type for one in sent.fields}
            for one in read.fields:
                if one.name in fields:
                    yield from mismatches(one.type, fields[one.name], f"{path}.{one.name}")
                else:
                    yield f"{path}.{one.name}"
        case inspect.ListType(), inspect.VarTupleType():
            yield from mismatches(read.item_type, sent.item_type, path)
        case inspect.DictType(), inspect.DictType():
            yield from mismatches(read.value_type, sent.value_type, path)
        case inspect.UnionType(), inspect.UnionType() if len(read.types) == len(sent.types):
            for ours, theirs in zip(read.types, sent.types, strict=True):
                yield from mismatches(ours, theirs, path)
        case inspect.StrType(), inspect.LiteralType() if isinstance(sent.values[0], str):
            return
        case _ if read not in (sent, _UNLIMITED.get(type(sent))):
            yield path


@pytest.mark.parametrize("struct", [Status, LedgerRow, Explanation, Forecast])
def test_each_field_that_is_read_is_sent_with_that_type(struct: type) -> None:
    read = inspect.type_info(getattr(responses, struct.__name__))
    assert list(mismatches(read, inspect.type_info(struct), "")) == []


def test_a_missing_field_and_a_wrong_type_are_found() -> None:
    class Wrong(TypedDict):
        age_s: float
        colour: str
        seq: int

    found = mismatches(inspect.type_info(Wrong), inspect.type_info(LedgerRow), "")
    assert sorted(found) == [".age_s", ".colour"]

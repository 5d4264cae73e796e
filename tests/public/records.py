"""Pin entries for everything stored or sent: structs, JSON objects, tables, keys and names."""

from __future__ import annotations

import ast
import enum
import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import yaml
from msgspec import inspect as types

import meshd
from meshd.k3s.launch.manifests import LEASE_NAMESPACE
from tests.public.source import Source, classes, items_of, sources

NOT_STORED = {
    # They never leave the process.
    *("Unverified", "Moment", "KeepEntries", "Transmit", "Reject", "Received", "Persist", "Send"),
    *("Gauges", "ClockCheck", "GenesisState", "_DeprecatedFields", "Flaw", "K3sObserved"),
    *("LeaseState", "PastGeneration", "SlotState", "ApiEndpoint"),
    # They read the formats of other programs.
    *("KubeObject", "_ListPage", "_WatchEvent", "_Chain", "_Ruleset", "_Hop"),
    *("_Listed", "Event", "Payload", "_Token", "_Index", "_Image", "_Platform", "_Descriptor"),
}
"""Structs that are pinned only as a field of another one, with their subclasses."""

SENT_DATACLASSES = {"CheckResult", "ShutdownResult", "Rejection"}
"""Dataclasses that become JSON without being a field of a struct."""

FROZEN_ENUMS = {"Reason", "Progress", "Unready", "Kind", "Farewell", "Channel", "Blocked"}
"""Enums whose values are stored or sent without being a field of a struct."""

FROZEN_CONSTANTS = ("SCHEMA_VERSION", "FORMAT", "API_VERSION", "WITHDRAWN")

PINNED_AS = {("Headline", "until_ms"): "StatusHeadline", ("Topology", "network"): "StoryPicture"}
"""The pinned name of a class, keyed by its current name and one of its fields.

Add a class here if it was renamed, or if another class has the same name.
"""

_WITH_FIELDS = types.StructType | types.DataclassType | types.TypedDictType | types.NamedTupleType


def structs() -> Iterator[str]:
    """Yield each struct's layout, and each field with its type and default."""
    roots = [
        one
        for one in classes()
        if issubclass(one, msgspec.Struct) or one.__name__ in SENT_DATACLASSES
        if not NOT_STORED & {base.__name__ for base in one.__mro__}
    ]
    todo, seen = list(types.multi_type_info(roots)), {}
    while todo:
        record = todo.pop()
        name = _name_of(record)
        if name not in seen:
            seen[name] = record.cls
            yield from _record(name, record, todo)
        assert seen[name] is record.cls, f"two classes are called {name}: add one to PINNED_AS"
    for kind in classes():
        if issubclass(kind, enum.Enum) and kind.__name__ in FROZEN_ENUMS:
            yield from (f"{kind.__name__} | value {one.value!r}" for one in kind)


def _name_of(record: _WITH_FIELDS) -> str:
    names = (PINNED_AS.get((record.cls.__name__, one.name)) for one in record.fields)
    return next(filter(None, names), record.cls.__name__)


def _record(name: str, record: _WITH_FIELDS, todo: list[_WITH_FIELDS]) -> Iterator[str]:
    is_array = getattr(record, "array_like", False)
    layout = "array" if is_array else "object"
    if getattr(record, "tag", None) is not None:
        layout += f" with {record.tag_field}={record.tag!r}"
    yield f"{name} | {layout}"
    for at, field in enumerate(record.fields):
        values: list[object] = []
        place = f"{at} " if is_array else ""
        entry = f"{name} | {place}{field.encode_name}: {_type(field.type, values, todo)}"
        if field.required:
            yield f"{entry} | required"
        elif field.default_factory is not msgspec.NODEFAULT:
            yield f"{entry} = {msgspec.json.encode(field.default_factory()).decode()}"
        elif field.default in (msgspec.NODEFAULT, msgspec.UNSET):
            yield entry
        else:
            yield f"{entry} = {msgspec.json.encode(field.default, order='sorted').decode()}"
        yield from (f"{name} | {field.encode_name} may be {one!r}" for one in values)


def _type(kind: types.Type, values: list[object], todo: list[_WITH_FIELDS]) -> str:
    """Describe a type's encoding. Add its literals to `values`, and its structs to `todo`."""

    def inner(*kinds: types.Type) -> list[str]:
        return [_type(one, values, todo) for one in kinds]

    if isinstance(kind, _WITH_FIELDS):
        todo.append(kind)
        return _name_of(kind)
    match kind:
        case types.Metadata():
            text = inner(kind.type)[0]
        case types.UnionType():
            text = " or ".join(sorted(inner(*kind.types)))
        case types.LiteralType() | types.EnumType():
            values += getattr(kind, "values", None) or [one.value for one in kind.cls]
            text = "choice"
        case types.CollectionType():
            text = f"[{inner(kind.item_type)[0]}]"
        case types.TupleType():
            text = f"({', '.join(inner(*kind.item_types))})"
        case types.DictType():
            text = f"{{{': '.join(inner(kind.key_type, kind.value_type))}}}"
        case _:
            text = type(kind).__name__.removesuffix("Type").lower()
    limits = ("gt", "ge", "lt", "le", "min_length", "max_length", "pattern")
    given = [f"{one}={getattr(kind, one)}" for one in limits if getattr(kind, one, None)]
    return f"{text}({', '.join(given)})" if given else text


_JSON_TYPE = re.compile(r"\b(?:Json|Record)\b|\[str, (?:object|Any)\]")
_WRITES_JSON = re.compile(r"(?:write_json|json\.dumps|JSONResponse|print_object|_publish)$")
_ANSWERS = {"_json_object", "_respond", "_run_command"}
"""The API's functions whose first argument is the `kind` of a response."""

_CAMEL_CASE = re.compile(r"[a-z]+[A-Z]\w*")
_OWN_KEY = re.compile(r"[a-z][a-z0-9_]*")


def json_objects() -> Iterator[str]:
    """Yield the keys of each JSON object that is a dict literal in the code, and each `kind`."""
    for source in sources():
        holders = [
            one
            for one in source.nodes
            if _JSON_TYPE.search(_annotation(one)) or "api_version" in items_of(one)
        ]
        for name, call in source.calls():
            holders += [call] if _WRITES_JSON.search(name) else []
            for kind in source.texts_of(call.args[0]) if name in _ANSWERS and call.args else ():
                yield f"kind {kind}"
                yield from (f"kind {kind} | {one.arg}" for one in call.keywords if one.arg)
        for holder in holders:
            yield from _objects_in(source, holder)


def _annotation(node: ast.AST) -> str:
    found = node.annotation if isinstance(node, ast.AnnAssign) else getattr(node, "returns", None)
    return ast.unparse(found) if found is not None else ""


def _objects_in(source: Source, holder: ast.AST) -> Iterator[str]:
    objects = [items for items in map(items_of, ast.walk(holder)) if items]
    keys = {key for items in objects for key in items}
    if "metadata" in keys or any(map(_CAMEL_CASE.fullmatch, keys)):
        return  # Kubernetes' format, or another program's.
    for items in (one for one in objects if all(map(_OWN_KEY.fullmatch, one))):
        yield f"{{{' '.join(sorted(items))}}}"
        if "api_version" in items:
            yield from (f"kind {one}" for one in source.texts_of(items.get("kind")))


def tables() -> Iterator[str]:
    """Yield the columns of all databases, and the format version constants."""
    for source in sources():
        for text in source.texts():
            if text.lstrip().startswith("CREATE TABLE"):
                yield from _columns(text)
        for name in FROZEN_CONSTANTS:
            if name in vars(source.module):
                yield f"{name} = {vars(source.module)[name]}"


def _columns(script: str) -> Iterator[str]:
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(script)
        for table, at, name, kind, is_required in database.execute(
            "SELECT t.name, c.cid, c.name, c.type, c.[notnull] AND c.dflt_value IS NULL "
            "FROM sqlite_schema t, pragma_table_info(t.name) c WHERE t.type = 'table' "
            "AND t.name != 'sqlite_sequence'"
        ):
            yield f"{table} | {at} {name} {kind}" + " | required" * is_required


_NAMES = {
    "ledger key": r"(?:node/\*|genesis/\*)/[a-z0-9]+|cluster/[a-z]+/\*|sealed/\*/\*|keyring/\*",
    "protocol": r"/?meshd/[\w/.*-]+",
    "variable": r"MESHD_[A-Z0-9_]+",
    "file": r"[\w.-]+\.(?:json|db|key|sock|service)",
    "Kubernetes label or annotation": r"[\w.]*meshd\.io/[\w.-]+",
}


def names() -> Iterator[str]:
    """Yield the ledger's keys, and the names of files, protocols and Kubernetes objects."""
    for source in sources():
        for text in source.texts():
            yield from (f"{what} {text}" for what, one in _NAMES.items() if re.fullmatch(one, text))
        for name, call in source.calls():
            if name == "PublishRecord":
                yield from (f"ledger key node/*/{one}" for one in source.texts_of(call.args[0]))
            if name == "tls_context" and len(call.args) == 2:  # The key is beside the certificate.
                parts = (text for one in ast.walk(call.args[1]) for text in source.texts_of(one))
                yield from (
                    f"file {one[:-4]}.key" for one in parts if re.fullmatch(r"\w+\.crt", one)
                )
        for node in source.nodes:
            yield from (one for one in _kubernetes_names(source, node) if "*" not in one)
    for path in Path(meshd.__file__).parent.rglob("*.yaml"):
        for one in yaml.safe_load_all(path.read_bytes()):
            yield f"Kubernetes {one['kind']} {one['metadata']['name']}"


def _kubernetes_names(source: Source, node: ast.AST) -> Iterator[str]:
    items = items_of(node)
    for name in source.texts_of(items_of(items.get("metadata")).get("name")):
        yield from (f"Kubernetes {kind} {name}" for kind in source.texts_of(items.get("kind")))
    for namespace in source.texts_of(items.get("namespace")):
        yield from (f"Kubernetes name {namespace}/{n}" for n in source.texts_of(items.get("name")))
    yield from (f"Kubernetes ConfigMap key {key}" for key in items_of(items.get("data")))
    match node:
        case ast.Call(func=ast.Name(id="object_ref" | "_system_object" as builds), args=[*_, _, _]):
            kinds, names = map(source.texts_of, node.args[-2:])
            yield from (f"Kubernetes {kind} {name}" for kind in kinds for name in names)
            if builds == "_system_object":
                yield from (f"Kubernetes name {LEASE_NAMESPACE}/{name}" for name in names)
        case ast.Assign(targets=[ast.Name(id="data")]):
            yield from (f"Kubernetes ConfigMap key {key}" for key in items_of(node.value))
        case ast.Subscript(value=ast.Name(id="data"), ctx=ast.Store()):
            yield from (f"Kubernetes ConfigMap key {key}" for key in source.texts_of(node.slice))

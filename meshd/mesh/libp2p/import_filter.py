"""An import hook that loads only the parts of py-libp2p that the mesh uses.

`import libp2p` loads every transport, security and discovery module: two thirds of its import time
and memory. Within `filtered_imports`, the packages in `_BARE` skip their `__init__.py`, and those
in `_ABSENT` become stubs whose names can be imported, subclassed and caught. Invariant: using a
stub later raises, so a key of an unsupported type is never accepted, and a later import of a
stubbed package gets the real one.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

from meshd.host.launcher import BUNDLED

_BARE = ("libp2p", "libp2p.transport")
_ABSENT = (
    "Crypto",  # RSA keys and pre-shared-key networks.
    "aioquic",
    "coincurve",  # Secp256k1 keys.
    "dns",  # B17; meshd resolves names through the C library.
    "fastecdsa",  # ECDSA keys; exists as source only (ADR 0004).
    "libp2p.transport.quic",
    "psutil",  # Lists the machine's addresses, which meshd does itself.
)


class _Absent(Exception):
    """The stub class that stands for any name in a stubbed module."""

    importing = False

    def __init__(self, *_: object, **__: object) -> None:
        """Allow instantiation only at import time, when some libp2p modules need it."""
        if not _Absent.importing:
            raise NotImplementedError(f"meshd imports libp2p without {type(self).__name__}")


class _AbsentModule(ModuleType):
    def __getattr__(self, name: str) -> type[_Absent]:
        if name.startswith("__") or not _Absent.importing:
            raise AttributeError(name)
        found = type(name, (_Absent,), {})
        setattr(self, name, found)
        return found


class _Finder(MetaPathFinder, Loader):
    def find_spec(
        self, name: str, path: Sequence[str] | None, _: ModuleType | None = None
    ) -> ModuleSpec | None:
        if _is_absent(name):
            return ModuleSpec(name, self, is_package=True)
        real = PathFinder.find_spec(name, path) if name in _BARE else None
        if real is None:
            return None
        bare = ModuleSpec(name, self, origin=real.origin, is_package=True)
        bare.submodule_search_locations = real.submodule_search_locations
        return bare

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return (_AbsentModule if _is_absent(spec.name) else ModuleType)(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """Skip the module's code."""


def _is_absent(name: str) -> bool:
    return any(name == one or name.startswith(f"{one}.") for one in _ABSENT)


@contextmanager
def filtered_imports() -> Iterator[None]:
    """Within this context, import libp2p's modules without their unused dependencies."""
    if (own := BUNDLED / "python").is_dir():  # The wheel carries libp2p (ADR 0004).
        sys.path.insert(0, str(own))
    finder = _Finder()
    real = {name: sys.modules.pop(name) for name in [*sys.modules] if _is_absent(name)}
    sys.meta_path.insert(0, finder)
    _Absent.importing = True
    try:
        yield
    finally:
        _Absent.importing = False
        sys.meta_path.remove(finder)
        for name in [*filter(_is_absent, sys.modules)]:
            del sys.modules[name]
        sys.modules.update(real)

"""Run ``twistd`` with one module's source patched on import: ``patched_node.py MODULE OLD NEW TWISTD_ARGUMENT...``."""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType


def compile_patched(path: str, old: str, new: str) -> CodeType:
    """Compile a source file with ``old`` replaced by ``new``.

    :raises ValueError: unless ``old`` occurs exactly once.
    """
    source = Path(path).read_text(encoding="utf-8")
    if source.count(old) != 1:
        raise ValueError(f"{old!r} occurs {source.count(old)} times in {path}, but must occur once")
    return compile(source.replace(old, new), path, "exec", dont_inherit=True)


def install_patch(module: str, old: str, new: str) -> None:
    """Patch ``module`` when it is imported. Its cached bytecode is neither read nor written."""

    class Loader(SourceFileLoader):
        def get_code(self, fullname: str) -> CodeType:
            return compile_patched(self.path, old, new)

    class Finder:
        def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
            spec = PathFinder.find_spec(name, path) if name == module else None
            if spec is not None:
                spec.loader = Loader(name, spec.origin)
            return spec

    sys.meta_path.insert(0, Finder())


if __name__ == "__main__":
    from twisted.scripts.twistd import run

    install_patch(*sys.argv[1:4])
    del sys.argv[1:4]
    run()

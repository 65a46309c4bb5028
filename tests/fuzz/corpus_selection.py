"""Select the fuzzer's inputs that are worth committing: those that cover a line transition that no other covers."""

import shutil
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final

import yaml

import txvbcast
from tests.fuzz import CORPUS, check_of, samples

_FOLDERS: Final = tuple(str(Path(str(module.__file__)).parent) for module in (txvbcast, yaml))

#: A transition from one line to another within a function.
Step = tuple[CodeType, int, int]


def steps(check: Callable[[bytes], None], data: bytes) -> set[Step]:
    """Return the line transitions in the code under test that ``check(data)`` executes."""
    taken: set[Step] = set()

    def entered(frame: FrameType, event: str, argument: object) -> Any:
        if not frame.f_code.co_filename.startswith(_FOLDERS):
            return None
        at = 0

        def moved(frame: FrameType, event: str, argument: object) -> Any:
            nonlocal at
            taken.add((frame.f_code, at, frame.f_lineno))
            at = frame.f_lineno
            return moved

        return moved

    before = sys.gettrace()
    sys.settrace(entered)
    try:
        check(data)
    finally:
        sys.settrace(before)
    return taken


def chosen(check: Callable[[bytes], None], shipped: Iterable[bytes], found: Iterable[bytes]) -> list[bytes]:
    """Return the inputs in ``found``, shortest first, that add coverage to ``shipped`` and to those already chosen."""
    known = set[Step]().union(*(steps(check, data) for data in shipped))
    new = []
    for data in sorted(found, key=len):
        taken = steps(check, data)
        if not taken <= known:
            known |= taken
            new.append(data)
    return new


def keep(target: str, folder: Path) -> int:
    """Copy the inputs in ``folder`` that add coverage into the corpus, and return their number."""
    found = {path.read_bytes(): path for path in folder.iterdir()}
    new = chosen(check_of(target), samples.corpus(target).values(), found)
    for data in new:
        (CORPUS / target).mkdir(exist_ok=True)
        shutil.copy(found[data], CORPUS / target / f"found-{found[data].name[:12]}")
    return len(new)

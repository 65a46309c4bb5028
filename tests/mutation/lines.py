"""Choose the places to mutate, and instrument source code to find out which tests run them."""

from __future__ import annotations

import ast
import random
import re
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

#: The subpackages of ``txvbcast`` that are mutated.
PACKAGES: Final = ("core", "node", "kv", "sql")
#: The attribute of ``sys`` that collects the path and line of each statement run. Child processes do not have it.
PROBES: Final = "mutation_probes"

_NEW, _MOVED = "\x1b[32m+", "\x1b[34m+"
_TYPING_DECORATORS: Final = ("final", "overload", "override")

Position = tuple[int, int]


class Mutant(NamedTuple):
    """One change: a place in a file, the mutation operator's name, and which of its replacements to make there."""

    path: str
    start: Position
    operator: str
    variant: int = 0


def new_lines(root: Path, since: str) -> dict[str, set[int]]:
    """Return, by path, the lines of :data:`PACKAGES` that were added after a commit, without those that only moved."""
    # Git reports moved lines only by their colour.
    colours = ["-c", "color.diff.new=green", "-c", "color.diff.newMoved=blue"]
    moves = ["--find-renames", "-l0", "--color=always", "--color-moved=blocks", "--color-moved-ws=ignore-all-space"]
    layout = ["--unified=0", "--no-prefix", "--no-ext-diff", "--diff-algorithm=myers", "--ws-error-highlight=none"]
    diff = subprocess.check_output(["git", *colours, "diff", *moves, *layout, since, "--", "txvbcast/*.py"], cwd=root)
    found: dict[str, set[int]] = defaultdict(set)
    path, number = "", 0
    for line in diff.decode().split("\n"):
        plain = re.sub(r"\x1b\[[\d;]*m", "", line)
        if plain.startswith("+++ "):
            path = plain[4:]
        elif hunk := re.match(r"@@ \S+ \+(\d+)", plain):
            number = int(hunk[1])
        elif line.startswith((_NEW, _MOVED)):
            if line.startswith(_NEW) and path.split("/")[1] in PACKAGES:
                found[path].add(number)
            number += 1
    return dict(found)


def inert_spans(source: str) -> list[tuple[Position, Position]]:
    """Return the start and end of each part of a module that is only for the type checker or the debugger."""
    return [
        ((node.lineno, node.col_offset), (node.end_lineno or 0, node.end_col_offset or 0))
        for parent in ast.walk(ast.parse(source))
        for node in _inert_parts(parent)
    ]


def _inert_parts(node: ast.AST) -> Iterator[ast.expr | ast.stmt]:
    match node:
        case ast.arg(annotation=ast.expr() as annotation) | ast.AnnAssign(annotation=annotation):
            yield annotation
        case ast.FunctionDef(returns=ast.expr() as returns) | ast.AsyncFunctionDef(returns=ast.expr() as returns):
            yield returns
        case ast.Call(func=ast.Name(id="cast"), args=[kind, _]):
            yield kind
    match node:
        case ast.If(test=ast.Name(id="TYPE_CHECKING")) | ast.FunctionDef(name="__repr__"):
            yield node
        case ast.Assign(targets=[ast.Name(id=name)]) if re.match(r"_?[A-Z][a-z]", name):  # a type alias
            yield node
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            for decorator in node.decorator_list:
                if ast.unparse(decorator) in _TYPING_DECORATORS:
                    decorator.col_offset -= 1  # include the "@"
                    yield decorator


def draw(mutants: Iterable[Mutant], size: int, seed: int, excluded: Iterable[Mutant] = ()) -> list[Mutant]:
    """Return a reproducible sample of mutants at different places, none of them the place of an excluded one.

    Every place is equally likely. Otherwise arithmetic, with eleven replacements per operator, would fill the sample.

    :raises ValueError: there are fewer places than ``size``.
    """
    taken = {mutant[:2] for mutant in excluded}
    by_place = defaultdict(list)
    for mutant in sorted(mutants):
        if mutant[:2] not in taken:
            by_place[mutant[:2]].append(mutant)
    if size > len(by_place):
        raise ValueError(f"cannot sample {size} of {len(by_place)} places; lower the size, or name an earlier commit")
    rng = random.Random(seed)
    return [rng.choice(choices) for choices in rng.sample(list(by_place.values()), size)]


def _first_line(statement: ast.stmt) -> int:
    decorators: list[ast.expr] = getattr(statement, "decorator_list", [])
    return decorators[0].lineno if decorators else statement.lineno


def statement_line(source: str, line: int) -> int:
    """Return the first line of the innermost statement that includes ``line``. Its probe reports that line."""
    statements = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.stmt))
    return max(_first_line(node) for node in statements if _first_line(node) <= line <= (node.end_lineno or 0))


def with_probes(source: str, path: str) -> str:
    """Return a module in which each statement first adds its path and line to the set :data:`PROBES`."""
    tree = ast.parse(source)
    for node in list(ast.walk(tree)):
        for field in ("body", "orelse", "finalbody"):
            if isinstance(block := getattr(node, field, None), list):
                setattr(node, field, [part for statement in block for part in _probed(statement, path)])
    first = next((index for index, statement in enumerate(tree.body) if not _must_lead(statement)), len(tree.body))
    tree.body[first:first] = ast.parse(f"_reached = getattr(__import__('sys'), '{PROBES}', set())").body
    return ast.unparse(tree)


def _must_lead(statement: ast.stmt) -> bool:
    match statement:
        case ast.Expr(value=ast.Constant()) | ast.ImportFrom(module="__future__"):
            return True
    return False


def _probed(statement: ast.stmt, path: str) -> list[ast.stmt]:
    if _must_lead(statement):
        return [statement]
    return [*ast.parse(f"_reached.add('{path}:{_first_line(statement)}')").body, statement]

"""List and apply Cosmic Ray's mutations. Only the environment of ``scripts/mutate`` can import this module."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator, operator_names

from tests.mutation.lines import Mutant, Position, inert_spans

#: These swap equality and identity, which are the same for None, enums and small numbers.
_EQUIVALENT: Final = ("_Eq_Is", "_Is_Eq", "_NotEq_IsNot", "_IsNot_NotEq")
_OPERATORS: Final = {
    name: get_operator(name)()
    for name in operator_names()
    if not get_operator(name).arguments() and not name.endswith(_EQUIVALENT)
}


def _starts(name: str, nodes: list[Any]) -> list[Position]:
    return [start for node in nodes for start, _ in _OPERATORS[name].mutation_positions(node)]


def mutants_of(path: str, source: str, lines: set[int]) -> Iterator[Mutant]:
    """Yield the mutants of some lines of a module, except those that cannot change its behaviour."""
    inert = inert_spans(source)
    nodes = [n for n in ast_nodes(get_ast(source)) if not lines.isdisjoint(range(n.start_pos[0], n.end_pos[0] + 1))]
    for name in _OPERATORS:
        starts = _starts(name, nodes)
        for index, start in enumerate(starts):
            if start[0] in lines and not any(first <= start < end for first, end in inert):
                yield Mutant(path, start, name, starts[:index].count(start))


def mutated(source: str, mutant: Mutant) -> str:
    """Return the source of a module with one mutation."""
    starts = _starts(mutant.operator, list(ast_nodes(get_ast(source))))
    occurrences = [index for index, start in enumerate(starts) if start == mutant.start]
    return str(mutate_code(source, _OPERATORS[mutant.operator], occurrences[mutant.variant]))

"""Diagrams of a node's state machines, in Graphviz's DOT language.

The manual holds them as SVG files, which both a Git host and the built site show without a script. Automat's own
diagrams draw every ignored input and every output, which hides the few transitions that change the state.
"""

from collections import defaultdict

from tests.simulation.reports.state_tables import StateTable

#: The background is opaque, so that a diagram stays readable on a dark page.
_STYLE = (
    "graph [bgcolor=white, pad=0.2, nodesep=0.45, ranksep=0.35]",
    'node [shape=box, style="rounded,filled", color="#3f51b5", fillcolor="#e8eaf6", fontname=Helvetica, fontsize=12]',
    'edge [color="#607080", arrowsize=0.8, fontname=Helvetica, fontsize=10]',
)


def dot_source(table: StateTable) -> str:
    """Return a graph with one arrow for each change of state, labelled with the inputs that cause it."""
    inputs: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for cell in table.transitions:
        if cell.to != cell.state:
            inputs[cell.state, cell.to].append(cell.input)
    lines = [*_STYLE, *(f'"{state}" [penwidth={3 if state == table.first_state else 1}]' for state in table.states)]
    for (state, to), names in inputs.items():
        label = "".join(rf"&nbsp;{name}&nbsp;\l" for name in names)
        # Reversing the arrows that lead back lays the states out from top to bottom, in the table's order.
        upper, lower = sorted((state, to), key=table.states.index)
        lines.append(f'"{upper}" -> "{lower}" [label="{label}", dir={"forward" if upper == state else "back"}]')
    return "\n".join([f"digraph {table.name} {{", *lines, "}", ""])

"""The role's filters. They run on the control machine, and need only PyYAML, as Ansible does.

Ansible's own YAML filters cannot edit a node's configuration. They drop the comments that mark copied keys and added
adapters, and they rewrite values such as ``1.10`` and ``off``.
"""

import json
import math
import re
from collections.abc import Callable, Mapping
from typing import Any

import yaml

#: The line above a key that a joining node has copied. The node ignores that key if the file has it again.
COPIED = "# Copied from the cluster. If this file has the key twice, this one is ignored."
#: The current names of the top-level keys that have been renamed.
RENAMED = {"state_every": "snapshot_every"}

_UNITS_S = {"ms": 0.001, "s": 1, "m": 60, "h": 3600}
_DURATION_PART = r"([0-9]+(?:\.[0-9]+)?) ?(ms|s|m|h)"


def with_settings(text: str, settings_json: str) -> str:
    """Return a configuration's text with the settings merged into it. Only the sections that change are rewritten.

    A top-level key whose value is null is removed.
    """
    for name, wanted in json.loads(settings_json).items():
        text = _with_section(text, name, wanted)
    return text


def _with_section(text: str, name: str, wanted: object) -> str:
    root = _compose(text)
    key, value = _effective_pairs(root, text).get(RENAMED.get(name, name), (None, None))
    merged = None if wanted is None else _merged(value, wanted)
    if merged is value:
        return text
    if root.flow_style or root.start_mark.column:  # such sections do not have lines of their own
        pairs = list(_effective_pairs(root, text).values())
        return _with_section(_serialize(pairs), name, wanted)
    if key is None:
        begin = end = _end_of_line(text, root)
    else:
        begin, end = text.rfind("\n", 0, key.start_mark.index) + 1, _end_of_line(text, value)
    before = text[:begin]
    if merged is None:  # the file may also have a copy of the key
        return _with_section(re.sub(f"{re.escape(COPIED)}\r?\n\\Z", "", before) + text[end:], name, None)
    newline = "\n" if key is None and not before.endswith("\n") else ""
    section = _serialize([(key or _node(name), merged)])
    return before + newline + section + text[end:]


def _effective_pairs(root: Any, text: str) -> dict[str, tuple[Any, Any]]:
    """Return the top-level keys and values that the node uses, by their current names."""
    copied = {number + 1 for number, line in enumerate(text.splitlines()) if line == COPIED}
    copies_first = sorted(root.value, key=lambda pair: pair[0].start_mark.line not in copied)
    return {RENAMED.get(key.value, key.value): (key, value) for key, value in copies_first}


def _merged(present: Any, wanted: object) -> Any:
    """Return ``present`` itself if it already has the wanted values. Mappings are merged, and lists are replaced."""
    if isinstance(present, yaml.MappingNode) and isinstance(wanted, dict):
        pairs = [(key, _merged(old, wanted[key.value]) if key.value in wanted else old) for key, old in present.value]
        names = {key.value for key, _ in pairs}
        pairs += [(_node(name), _node(value)) for name, value in wanted.items() if name not in names]
        return present if pairs == present.value else yaml.MappingNode(present.tag, pairs, flow_style=False)
    if present is not None and yaml.safe_load(yaml.serialize(present)) == wanted:
        return present
    return _node(wanted)


def _end_of_line(text: str, node: Any) -> int:
    """Return the index after a value's last line. PyYAML's own end of a block also includes the comments after it."""
    while isinstance(node, yaml.CollectionNode) and not node.flow_style:
        node = node.value[-1][1] if isinstance(node, yaml.MappingNode) else node.value[-1]
    return text.find("\n", node.end_mark.index - 1) + 1 or len(text)


def _compose(text: str) -> Any:
    return yaml.compose(text, yaml.SafeLoader)


def _node(value: object) -> Any:
    return _compose(yaml.safe_dump(value, allow_unicode=True, sort_keys=False))


def _serialize(pairs: list[tuple[Any, Any]]) -> str:
    mapping = yaml.MappingNode("tag:yaml.org,2002:map", pairs, flow_style=False)
    return str(yaml.serialize(mapping, allow_unicode=True)).removesuffix("...\n")


def cluster_of(text: str) -> str:
    """Describe the cluster of the node that has this configuration."""
    cluster = yaml.load(text, yaml.BaseLoader)["cluster"]
    return f"cluster {cluster['id']}, generation {cluster.get('generation') or 0}"


def seconds(duration: str) -> int:
    """Convert a duration such as ``1m30s`` to whole seconds."""
    if not re.fullmatch(f"(?:{_DURATION_PART})+", str(duration)):
        raise ValueError(f"expected a duration with its unit, such as 90s or 5m, got {duration!r}")
    return math.ceil(sum(float(number) * _UNITS_S[unit] for number, unit in re.findall(_DURATION_PART, duration)))


class FilterModule:
    def filters(self) -> Mapping[str, Callable[..., object]]:
        return {"txvbcast_with_settings": with_settings, "txvbcast_cluster": cluster_of, "txvbcast_seconds": seconds}

"""The rule for the names of clusters, nodes, virtual machines and resource managers."""

from typing import Final

#: The longest name of a cluster, node, virtual machine or resource manager.
NAME_CHARS_MAX: Final = 64


def check_name(name: str) -> None:
    """Check that ``name`` is a valid name for a cluster, node, virtual machine or resource manager.

    :raises ValueError: the name is invalid. The message says why.
    """
    if not 1 <= len(name) <= NAME_CHARS_MAX or not name.isprintable() or name != name.strip():
        expected = f"expected 1 to {NAME_CHARS_MAX} printable characters, without spaces at the ends"
        raise ValueError(f"{expected}, got {short_repr(name)}")


def short_repr(value: object) -> str:
    """Return the repr of ``value``, truncating a string that is longer than a name can be."""
    if isinstance(value, str) and len(value) > NAME_CHARS_MAX:
        return repr(f"{value[:NAME_CHARS_MAX]}...")
    return repr(value)

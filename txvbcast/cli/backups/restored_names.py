"""Choose the ID and the name of a restored cluster's first node, and say which hosts get theirs back."""

from collections.abc import Iterator

import attrs

from txvbcast.cli.backups.backup_origin import BackupOrigin
from txvbcast.deploy.init_files import NodeSpec
from txvbcast.runtime.text import printable


def restored_node(origin: BackupOrigin, node: NodeSpec, keeps_ca: bool) -> NodeSpec:
    """Return ``node`` with the ID and the name of the backup's member at its address, if there is one."""
    for member in origin.members:
        if member.is_at(node.address(0)):
            return attrs.evolve(node, number=member.node_id, former_name=member.name)
    if keeps_ca and node.number in origin.removed:  # its certificate would otherwise be valid again
        return attrs.evolve(node, number=origin.highest_id + 1)
    return node


def describe_names(origin: BackupOrigin, node: NodeSpec) -> Iterator[str]:
    """Yield the lines of the output that name this host and the hosts that can return."""
    own = node.member
    if node.former_name:
        yield printable(f"This host is node {own.node_id} ({own.name}) again.")
    elif origin.members:
        taken = "".join(f", which was the name of {each.peer}" for each in origin.members if each.name == own.name)
        yield printable(f"No member of the backup had the address {own.peer}, so this host is {own.name}{taken}.")
    if others := ", ".join(f"{each.peer} ({each.name})" for each in origin.members if each.name != own.name):
        yield printable(f"Hosts that join at these addresses get their names back: {others}.")

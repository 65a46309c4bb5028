"""Reserve a block of loopback ports for one case."""

import random
import socket
from typing import Final

HOST: Final = "127.0.0.1"
#: The highest node ID that has a peer port.
NODE_ID_MAX: Final = 9

_BLOCK: Final = 16
#: The first port of each block. All are below the ephemeral range, so no outgoing connection can take one.
_BASES: Final = range(10_000, 18_000, _BLOCK)


class Ports:
    """A block of free ports. The first one stays bound until :meth:`close`, which keeps other runs out of the block.

    :raises OSError: if no block is free.
    """

    def __init__(self) -> None:
        for base in random.SystemRandom().sample(_BASES, len(_BASES)):
            claim = _bind(base, socket.SOCK_STREAM)
            if claim is None:
                continue
            if all(map(_is_free, range(base + 1, base + _BLOCK))):
                self._base, self._claim = base, claim
                self.client, self.http, self.adapter = range(base + NODE_ID_MAX + 1, base + NODE_ID_MAX + 4)
                return
            claim.close()
        raise OSError(f"no {_BLOCK} consecutive ports from {_BASES.start} to {_BASES.stop} are free on {HOST}")

    def peer(self, node_id: int) -> int:
        """Return the TCP and UDP port of a member."""
        if not 1 <= node_id <= NODE_ID_MAX:
            raise ValueError(f"a node ID must be from 1 to {NODE_ID_MAX}, got {node_id}")
        return self._base + node_id

    def close(self) -> None:
        """Release the block."""
        self._claim.close()


def try_connect(port: int) -> socket.socket | None:
    """Connect to a loopback port, or return None if it does not accept the connection."""
    try:
        return socket.create_connection((HOST, port), timeout=1)
    except OSError:
        return None


def _bind(port: int, kind: socket.SocketKind) -> socket.socket | None:
    bound = socket.socket(socket.AF_INET, kind)
    try:
        bound.bind((HOST, port))
    except OSError:
        bound.close()
        return None
    return bound


def _is_free(port: int) -> bool:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        bound = _bind(port, kind)
        if bound is None:
            return False
        bound.close()
    return True

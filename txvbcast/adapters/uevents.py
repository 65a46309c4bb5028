"""Detect changes of the VM generation ID from kernel uevents.

Linux (``drivers/virt/vmgenid.c``) does not expose the ID itself. Linux 6.8, and kernels that carry the patch (such as
Amazon's for Firecracker), send a uevent with ``NEW_VMGENID=1`` in its environment. The patch was reverted in 6.9, so
most machines never send one.
"""

import socket
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final

from twisted.internet.interfaces import IReadDescriptor
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.adapters.polling import PlatformUnreachable

NETLINK_KOBJECT_UEVENT: Final = 15
#: The netlink multicast group for the kernel's own uevents, as opposed to udev's.
KERNEL_GROUP: Final = 1
NEW_GENERATION: Final = b"NEW_VMGENID=1"

#: Maximum size of a uevent from the kernel.
_UEVENT_BYTES_MAX: Final = 8192
#: Receive buffer size to request, for uevents that arrive while this process is paused. The kernel may cap it.
_BUFFER_BYTES: Final = 1 << 20
#: Maximum number of uevents read per reactor turn.
_UEVENTS_PER_TURN: Final = 100


@implementer(IReadDescriptor)
class Uevents:
    """A reader that listens for kernel uevents until it is closed.

    :param changed: called when the VM generation ID has changed.
    :raises PlatformUnreachable: this process cannot open a uevent socket.
    """

    def __init__(self, reactor: Any, changed: Callable[[], None], buffer_bytes: int = _BUFFER_BYTES) -> None:
        self._reactor = reactor
        self._changed = changed
        self._missed = False
        self._socket = _open_socket(buffer_bytes)
        reactor.addReader(self)

    def close(self) -> None:
        """Stop listening and close the socket."""
        self._reactor.removeReader(self)
        self._socket.close()

    def check(self) -> None:
        """Check whether uevents were dropped since the last call.

        :raises PlatformUnreachable: the socket's receive buffer overflowed.
        """
        missed, self._missed = self._missed, False
        if missed:
            raise PlatformUnreachable(
                "the uevent buffer overflowed; a change of the VM generation ID may have been missed"
            )

    def fileno(self) -> int:
        return self._socket.fileno()

    def logPrefix(self) -> str:
        return "uevents"

    def connectionLost(self, reason: Failure) -> None:
        self.close()

    def doRead(self) -> None:
        for _ in range(_UEVENTS_PER_TURN):
            try:
                uevent, (sender, _) = self._socket.recvfrom(_UEVENT_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:  # ENOBUFS: some uevents were dropped, but later ones can still be read
                self._missed = True
                continue
            # The kernel sends from address 0. A privileged process can also send uevents, but from its own address.
            if sender == 0 and NEW_GENERATION in uevent.split(b"\0"):
                self._changed()
                return


def _open_socket(buffer_bytes: int) -> socket.socket:
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
    try:
        with ExitStack() as on_error:
            listening = on_error.enter_context(socket.socket(socket.AF_NETLINK, kind, NETLINK_KOBJECT_UEVENT))
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
            listening.bind((0, KERNEL_GROUP))  # needs no privileges, but gVisor refuses it
            on_error.pop_all()
    except OSError as error:
        raise PlatformUnreachable(
            f"cannot listen for uevents ({error.strerror}); set 'uevents: false' to run without them"
        ) from error
    return listening

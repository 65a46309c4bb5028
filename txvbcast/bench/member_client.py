"""A stock gRPC client that uses only one member, as kube-apiserver does in kubeadm's layout."""

import contextlib
import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import grpc

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.api.etcd.proto.messages import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
)
from txvbcast.bench.grpc_load import DEADLINE_S, GrpcLoad, open_channel
from txvbcast.security.credentials import CredentialFiles

LEASES: Final = 3
TTL_S: Final = 5
#: The time between two renewals of a lease, and the delay after a failed one, as in etcd's Go client.
RENEW_S, RETRY_S = TTL_S / 3, 0.5


class MemberClient:
    """A client that sends puts at a fixed rate and keeps leases alive. :func:`member_client` runs it.

    :ivar lost_leases: the number of leases that could not be renewed at the end.
    """

    def __init__(self, channel: Any, rate_per_s: float) -> None:
        self.load = GrpcLoad(channel, rate_per_s, waits_for_ready=True)
        self.lost_leases = 0
        self._grant = channel.unary_unary(
            "/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest.SerializeToString, LeaseGrantResponse.FromString
        )
        self._keep_alive = channel.stream_stream(
            "/etcdserverpb.Lease/LeaseKeepAlive",
            LeaseKeepAliveRequest.SerializeToString,
            LeaseKeepAliveResponse.FromString,
        )

    @property
    def errors(self) -> list[str]:
        """The errors of the failed puts."""
        return [each.error for each in self.load.outcomes if each.error]

    def served_after_s(self, since_s: float) -> float | None:
        """Return the time from ``since_s`` to the first success of a later put, or None if there is none yet."""
        later = (each for each in self.load.outcomes if each.sent_s >= since_s and not each.error)
        return min((each.sent_s + each.took_s - since_s for each in later), default=None)

    def gap_s(self, begin_s: float, end_s: float) -> float:
        """Return the longest time without a successful put between two times."""
        done = (each.sent_s + each.took_s for each in self.load.outcomes if not each.error)
        times_s = [begin_s, *sorted(at_s for at_s in done if begin_s < at_s < end_s), end_s]
        return max(later - earlier for earlier, later in itertools.pairwise(times_s))

    def latencies_s(self, begin_s: float, end_s: float) -> list[float]:
        """Return the latencies of the puts that were sent between two times. A failure counts as the deadline."""
        sent = (each for each in self.load.outcomes if begin_s <= each.sent_s < end_s)
        return [DEADLINE_S if each.error else each.took_s for each in sent]

    @contextlib.contextmanager
    def leases(self) -> Iterator[None]:
        """Hold the leases for the duration of the ``with`` block.

        :raises CommandError: if one is not granted.
        """
        try:
            ids = [self._grant(LeaseGrantRequest(TTL=TTL_S), DEADLINE_S, wait_for_ready=True).ID for _ in range(LEASES)]
        except grpc.RpcError as error:
            raise CommandError("unreachable", f"cannot get a lease: {error.details()}") from error
        stop = threading.Event()
        with ThreadPoolExecutor(LEASES) as pool:
            try:  # the renewals are staggered, so that a pause meets them in different phases
                kept = [pool.submit(self._keep, lease, RENEW_S * k / LEASES, stop) for k, lease in enumerate(ids)]
                yield
            finally:
                stop.set()
        self.lost_leases = sum(not each.result() for each in kept)

    def _keep(self, lease: int, delay_s: float, stop: threading.Event) -> bool:
        while not stop.wait(delay_s):
            delay_s = RENEW_S if self._renew(lease, RENEW_S) else RETRY_S
        return self._renew(lease, DEADLINE_S)

    def _renew(self, lease: int, timeout_s: float) -> bool:
        responses = self._keep_alive(iter([LeaseKeepAliveRequest(ID=lease)]), timeout_s, wait_for_ready=True)
        try:
            return any(response.TTL > 0 for response in responses)
        except grpc.RpcError:
            return False


@contextlib.contextmanager
def member_client(address: str, files: CredentialFiles, rate_per_s: float) -> Iterator[MemberClient]:
    """Run a client of the member at ``address`` for the duration of the ``with`` block."""
    with open_channel([address], files) as channel:
        client = MemberClient(channel, rate_per_s)
        with client.leases(), client.load:
            yield client

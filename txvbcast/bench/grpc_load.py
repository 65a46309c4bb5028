"""Load from a stock gRPC client (grpcio) that spreads its calls over all endpoints, as etcd's Go client does."""

import itertools
import threading
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import attrs
import grpc

from txvbcast.api.etcd.proto.messages import PutRequest, PutResponse
from txvbcast.security.credentials import CredentialFiles

#: The deadline of each call, which is etcdctl's default.
DEADLINE_S: Final = 5.0


def open_channel(addresses: Sequence[str], files: CredentialFiles, more: Sequence[tuple[str, object]] = ()) -> Any:
    """Return a TLS channel that balances its calls over servers on one IPv4 host, with gRPC's defaults otherwise.

    :param more: further channel options.
    """
    credentials = grpc.ssl_channel_credentials(
        files.ca.read_bytes(), files.key.read_bytes(), files.certificate.read_bytes()
    )
    options = (("grpc.lb_policy_name", "round_robin"), ("grpc.default_authority", addresses[0].rpartition(":")[0]))
    return grpc.secure_channel(f"ipv4:{','.join(addresses)}", credentials, (*options, *more))


@attrs.frozen
class Outcome:
    """The result of one call.

    :ivar number: the number of calls that were sent before it.
    :ivar error: the status code and message of a failed call, or an empty string.
    :ivar member: the ID of the member that responded, or 0.
    :ivar sent_s: the monotonic time at which it was sent.
    """

    number: int
    took_s: float
    error: str
    member: int
    sent_s: float = 0.0


class GrpcLoad:
    """A context manager that puts a key at a fixed rate, whether or not earlier calls have returned.

    On exit, it waits for the outstanding calls.

    :param waits_for_ready: let a call wait for a connection instead of failing, as etcd's Go client does.
    :ivar sent: the number of calls so far.
    :ivar outcomes: the outcomes of the calls that have returned.
    """

    def __init__(
        self, channel: Any, rate_per_s: float, deadline_s: float = DEADLINE_S, waits_for_ready: bool = False
    ) -> None:
        self._put = channel.unary_unary("/etcdserverpb.KV/Put", PutRequest.SerializeToString, PutResponse.FromString)
        self._rate_per_s = rate_per_s
        self._deadline_s = deadline_s
        self._waits_for_ready = waits_for_ready
        self._stop = threading.Event()
        self._returned = threading.Semaphore(0)
        self._sender = threading.Thread(target=self._send)
        self.sent = 0
        self.outcomes: list[Outcome] = []

    def __enter__(self) -> GrpcLoad:
        self._sender.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stop.set()
        self._sender.join()
        for _ in range(self.sent):
            self._returned.acquire()

    def _send(self) -> None:
        begin_s = time.monotonic()
        for number in itertools.count():
            if self._stop.wait(max(0.0, begin_s + number / self._rate_per_s - time.monotonic())):
                return
            on_done = partial(self._record, number, time.monotonic())
            self.sent += 1
            call = self._put.future(
                PutRequest(key=b"load", value=b"%d" % number), self._deadline_s, wait_for_ready=self._waits_for_ready
            )
            call.add_done_callback(on_done)

    def _record(self, number: int, sent_s: float, call: Any) -> None:
        took_s = time.monotonic() - sent_s
        if call.code() is grpc.StatusCode.OK:
            self.outcomes.append(Outcome(number, took_s, "", call.result().header.member_id, sent_s))
        else:
            self.outcomes.append(Outcome(number, took_s, f"{call.code().name}: {call.details()}", 0, sent_s))
        self._returned.release()

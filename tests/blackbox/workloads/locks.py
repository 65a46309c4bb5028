"""Contenders for one lock on the native and etcd ports. A holder whose key still exists must be first in the queue."""

from collections.abc import Iterable
from typing import Final

import grpc

from tests.blackbox.disturbance import Violation
from tests.blackbox.ports import CALL_S
from tests.blackbox.workloads.base import Step, Workload

_NAME: Final = "lock"
_TTL_S: Final = 5


class Locks(Workload):
    """A native and two gRPC clients that take turns at a lock."""

    required = ("native", "etcd")
    pause_s = 0.7

    def steps(self) -> Iterable[Step]:
        return self._native, self._etcd, self._etcd

    def _native(self) -> None:
        k = self.any_node()
        with self.ports.native(k).lock(_NAME, _TTL_S, wait=CALL_S) as lock:
            self._hold("native", k, lock.key)

    def _etcd(self) -> None:
        k = self.any_node()
        etcd = self.ports.etcd(k)
        lease = etcd.call("LeaseGrant", TTL=_TTL_S).ID
        try:
            key = etcd.call("Lock", name=_NAME.encode(), lease=lease).key
            self._hold("etcd", k, key.decode())
            self.ports.etcd(*self.lab.nodes).call("Unlock", key=key)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.UNKNOWN:  # the lock service's code for all errors, as in etcd
                raise
            self.done["interrupted"] += 1

    def _hold(self, port: str, k: int, key: str) -> None:
        response = self.ports.http(k).send("POST", "/v1/kv", body={"then": [{"list": f"{_NAME}/"}]}, wait_s=CALL_S)
        tokens = {item["key"]: item["create_revision"] for item in response.to_json()["results"][0]["items"]}
        if key in tokens:
            if tokens[key] != min(tokens.values()):
                raise Violation(f"the {port} port granted the lock to {key}, but the queue is {tokens}")
            self.done[port] += 1
            self.stopping.wait(0.2)

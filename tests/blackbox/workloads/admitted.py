"""A client with a certificate of etcd's CA, which only one node admits."""

from collections.abc import Iterable
from functools import partial
from typing import Final

import grpc

from tests.blackbox.disturbance import Violation
from tests.blackbox.ports import CALL_S, Etcd, eventually, is_transient
from tests.blackbox.workloads.base import Step, Workload
from tests.security.etcd_ca import EtcdCa

_KEY: Final = b"admitted"


class Admitted(Workload):
    """Writes through the admitting node, which every node must apply, and attempts to manage users."""

    required = ("writes", "denials")
    pause_s = 3.0

    def steps(self) -> Iterable[Step]:
        ca, self._node_id = EtcdCa(self.lab.directory / "etcd-ca"), self.any_node()
        node = self.lab[self._node_id]
        node.configure(etcd={**node.settings()["etcd"], "client_ca": str(ca.path), "admit_certificates": True})
        eventually(self.lab, "a reload", partial(node.api.send, "POST", "/v1/reload", wait_s=CALL_S))
        self._client = self.ports.enter_context(Etcd(self.lab, self._node_id, files=ca.issue("admin")))
        return (self._step,)

    def _step(self) -> None:
        revision = self._client.call("Put", key=_KEY).header.revision
        found = self.ports.etcd(k := self.any_node()).call("Range", key=_KEY).kvs
        if not found or found[0].mod_revision < revision:
            raise Violation(f"node {k} lacks the write that node {self._node_id} admitted at revision {revision}")
        self.done["writes"] += 1
        error = self._client.start("UserList").exception()
        if error is not None and is_transient(error):
            raise error
        if error is None or error.code() is not grpc.StatusCode.PERMISSION_DENIED:
            raise Violation(f"node {self._node_id} did not deny an admitted client the list of users: {error}")
        self.done["denials"] += 1

"""Node certificates that become due, which the nodes must renew and use without help."""

from collections.abc import Iterable

from tests.blackbox.ports import CALL_S, eventually
from tests.blackbox.workloads.base import Step, Workload
from txvbcast.deploy.init_files import CERTS
from txvbcast.security.ca import NODE_LIFETIME
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.expiry import now
from txvbcast.security.files import read_certificates


class Renewals(Workload):
    """Replaces one node's certificate at a time with one in the last quarter of its life."""

    required = ("renewed",)
    pause_s = 3.0
    _due: int | None = None

    @property
    def _certs(self) -> CertDirectory:
        return CertDirectory(self.lab.directory / CERTS)

    def steps(self) -> Iterable[Step]:
        return (self._step,)

    def _step(self) -> None:
        if self._is_renewed():
            self._due = self.any_node()
            self._certs.renew(f"node{self._due}", now() - NODE_LIFETIME * 0.75)

    def _is_renewed(self) -> bool:
        """Return whether the node has replaced the certificate that was due, and uses the new one."""
        if self._due is None:
            return True
        end = read_certificates(self._certs.files(f"node{self._due}").certificate)[0].not_valid_after_utc
        status = self.ports.http(self._due).get("/v1/status", wait_s=CALL_S).to_json()
        if end < now() + NODE_LIFETIME / 2 or status["security"]["valid_until"] != end.isoformat():
            return False
        self.done["renewed"] += 1
        self._due = None
        return True

    def check(self) -> Iterable[str]:
        eventually(self.lab, f"node {self._due} renews its certificate", self._is_renewed)
        return ()

"""Bursts of password logins. A node may shed them, but must not deny a correct password or stop working."""

from collections.abc import Iterable
from typing import Final

import grpc

from tests.blackbox.disturbance import Violation
from tests.blackbox.ports import CALL_S, Etcd, is_transient
from tests.blackbox.workloads.base import Step, Workload

_BURST: Final = 200
_BURST_S: Final = 15.0


class Logins(Workload):
    """Simultaneous logins on one gRPC connection, each time as a new user, whose password no node has cached."""

    required = ("logins", "answered bursts")
    rest = 5.0
    pause_s = 10.0

    def steps(self) -> Iterable[Step]:
        return (self._burst,)

    def _burst(self) -> None:
        number = next(self.numbers)
        user = {"name": f"user{number}", "password": f"password{number}"}
        self.ports.http(self.any_node()).send("POST", "/v1/users", body=user, wait_s=CALL_S)
        with Etcd(self.lab, self.any_node()) as etcd:
            calls = [etcd.start("Authenticate", _BURST_S, **user) for _ in range(_BURST)]
            errors = [error for call in calls if (error := call.exception()) is not None]
        self.done["logins"] += _BURST - len(errors)
        if denials := [error for error in errors if not is_transient(error)]:
            raise Violation(f"{len(denials)} logins with a correct password failed: {denials[0]}")
        if not any(error.code() is grpc.StatusCode.DEADLINE_EXCEEDED for error in errors):
            self.done["answered bursts"] += 1

"""Planned changes that need no downtime: joins, removals, upgrades and a new key-value store."""

import random
from collections.abc import Sequence
from functools import partial
from typing import Self

import attrs

from tests.blackbox.disturbance import SoleFault, Violation
from tests.blackbox.lab import RECOVERY_S, Lab, LabNode, endpoint, vbcast
from tests.blackbox.ports import CALL_S, Ports, eventually
from tests.blackbox.workloads.corruption import data_is_equal
from tests.blackbox.workloads.progress import await_commits
from txvbcast.wire.messages import LEVEL


def _restart(lab: Lab, node: LabNode) -> None:
    node.stop()
    await_commits(lab, f"after the clean shutdown of node {node.node_id}")
    node.start()
    lab.wait_healthy()


def upgrade(lab: Lab) -> None:
    """Restart one node after the other with this version, and wait until the cluster has its feature level."""
    for node in lab.nodes.values():
        node.program = None
        _restart(lab, node)
    lab.wait(
        f"the cluster has feature level {LEVEL}",
        lambda: all((node.status() or {}).get("level") == LEVEL for node in lab.nodes.values()),
        RECOVERY_S,
    )


@attrs.define(eq=False)
class Join(SoleFault):
    """A new host joins with an invitation from one node, and is later removed."""

    is_planned = True
    role: str
    _joined: LabNode = attrs.field(init=False, repr=False)

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),), rng.choice(("member", "member", "learner", "witness")))

    def begin(self, lab: Lab) -> None:
        signer = lab[self.nodes[0]]
        invite = partial(signer.api.send, "POST", "/v1/invitations", body={"role": self.role}, wait_s=CALL_S)
        invitation = eventually(lab, "a host is invited", invite).to_json()
        node = self._joined = lab.add_host(invitation["node_id"])
        port = endpoint(node.node_id, "peer").port
        vbcast("join", invitation["token"], "--home", node.config.parent, "--port", port, on=node)
        if self.role != "witness":
            node.configure(actions=signer.settings()["actions"])
        await_commits(lab, f"while node {node.node_id} was joining")
        node.start()
        lab.wait_healthy(node)
        eventually(lab, "a corruption check covers the new node", partial(data_is_equal, signer.api))

    def heal(self, lab: Lab) -> None:
        node, k = self._joined, self._joined.node_id
        remove = partial(lab[self.nodes[0]].api.send, "DELETE", f"/v1/members/{k}", wait_s=RECOVERY_S)
        eventually(lab, f"node {k} is removed", remove)
        lab.wait(f"the removed node {k} exits", lambda: not node.runs, RECOVERY_S)
        node.excuse("removed")


class AddStore(SoleFault):
    """Another key-value store is added in a rolling restart. It must work, and be the same on every node."""

    is_planned = True

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls(tuple(rng.sample(list(node_ids), len(node_ids))))

    def begin(self, lab: Lab) -> None:
        first = lab[self.nodes[0]]
        managers = first.settings()["resource_managers"]
        name = f"store{len(managers)}"
        for k in self.nodes:
            lab[k].configure(resource_managers=[*managers, {"name": name, "plugin": "kv"}])
            _restart(lab, lab[k])
        with Ports(lab) as ports:
            put = eventually(lab, f"{name} commits", lambda: ports.native(first.node_id).put("key", name, rm=name))
            for k in self.nodes:
                entry = ports.native(k).watch(since=put.version, rm=name).wait(RECOVERY_S)
                if entry is None or entry.keys[0].value != name.encode():
                    raise Violation(f"a watch of {name} on node {k} delivered {entry} for {put}")
        eventually(lab, f"a corruption check covers {name}", partial(data_is_equal, first.api))

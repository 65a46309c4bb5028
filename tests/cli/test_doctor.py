"""Tests of ``vbcast doctor`` and ``vbcast inactive history``."""

import json
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace
from twisted.trial import unittest

from tests.cli.cli_case import CliCase
from tests.cluster.forked import ForkedCluster
from tests.cluster.running import tolerate_stalls, wait_for_lowest_master
from tests.net.samples import hello
from tests.net.samples import members as peers
from tests.store.samples import absence
from tests.tiers import extended
from txvbcast.adapters.pause import Clocks
from txvbcast.cli.diagnostics import doctor, hold_checks
from txvbcast.cli.diagnostics.finding import OK, PROBLEM, WARNING, Finding
from txvbcast.cli.diagnostics.security_checks import RECENT_MS
from txvbcast.core.node_states.estimator import PAST_MIN
from txvbcast.kv.manager import KeyValueManager
from txvbcast.net.link_admission import too_old
from txvbcast.wire import levels
from txvbcast.wire.hello import check_hello
from txvbcast.wire.levels import MEMBERS_LEVEL
from txvbcast.wire.messages import LEVEL, LEVEL_MIN

#: The first line of /proc/stat: user nice system idle iowait irq softirq steal guest guest_nice.
STAT = "cpu  100 0 100 700 0 0 0 {stolen} 50 0\ncpu0 1 2 3\n"


def past(*lengths_s: float, **other: Any) -> list[Any]:
    """Return past absences with these actual durations, each announced as 4 s."""
    return [absence(1, **{"announced_s": 4.0, "expected_s": 4.0, "actual_s": each, **other}) for each in lengths_s]


class DoctorCase(CliCase):
    """A test case with a healthy node on a healthy machine."""

    def setUp(self) -> None:
        super().setUp()
        self.node.adapters = [adapter()]
        self.use_stat(STAT.format(stolen=0))
        self.patch(doctor, "Clocks", lambda: Clocks(lambda: 5.0, lambda: 5.0))

    def use_stat(self, text: str) -> None:
        """Replace the contents of /proc/stat with ``text``."""
        path = Path(self.mktemp())
        path.write_text(text)
        self.patch(doctor, "PROC_STAT", path)

    def change_status(self, **other: Any) -> None:
        """Override fields of the node's status."""
        status = {**self.node.status(), **other}
        self.node.status = lambda: status  # type: ignore[method-assign]

    async def findings(self, code: int = 0, **options: Any) -> dict[str, Finding]:
        """Run the doctor, check its exit code, and return its findings by subject."""
        got, out, err = await self.run_here("--json", "doctor", **options)
        self.assertEqual((got, err), (code, ""), out)
        document = await self.json_of(out)
        found = {each["about"]: Finding(**each) for each in document["findings"]}
        states = [each.state for each in found.values()]
        self.assertEqual((document["problems"], document["warnings"]), (states.count(PROBLEM), states.count(WARNING)))
        for each in found.values():
            self.assertEqual(each.state == OK, not each.advice, each)
        return found

    async def expect(self, state: str, about: str, *words: str, **options: Any) -> None:
        """Assert that the finding ``about`` has this state and contains ``words``, and that all others are ok."""
        found = await self.findings(1 if state == PROBLEM else 0, **options)
        self.assertEqual(found[about].state, state, found[about])
        for word in words:
            self.assertIn(word, f"{found[about].detail} -> {found[about].advice}")
        others = [each for each in found.values() if each.about != about and each.state != OK]
        self.assertEqual(others, [])

    async def json_of(self, out: bytes) -> dict[str, Any]:
        """Assert that ``out`` is a single line, and parse it as JSON."""
        self.assertEqual(out.count(b"\n"), 1)
        document: dict[str, Any] = json.loads(out)
        return document


def adapter(**other: Any) -> dict[str, Any]:
    """Return an adapter's entry in a node's status."""
    return {
        "adapter": "qmp", "state": "connected", "where": "/run/guest.sock", "problem": "", "since_ms": 90_000,
        "kinds": ["migrate_out"], "under_way": [], "counters": {}, **other,
    }  # fmt: skip


class NodeTests(DoctorCase):
    """Tests of the findings about the node and its cluster."""

    async def test_healthy_node_has_only_ok_findings(self) -> None:
        out = await self.text("doctor")
        lines = out.splitlines()
        self.assertIn(f"ok       node: {self.url} is node 1 (one)", lines)
        self.assertIn("ok       master: node 1, epoch 1.1", lines)
        self.assertIn("ok       node 2: n2 is inactive: freeze, 2.5s left of 4s", lines)
        self.assertIn("ok       adapter qmp: connected to /run/guest.sock for 90s", out)
        self.assertEqual(lines[-2:], ["", "problems: 0, warnings: 0"])
        self.assertEqual({each.state for each in (await self.findings()).values()}, {OK})

    async def test_normal_node_that_is_far_behind_is_a_warning(self) -> None:
        self.change_status(receive_lag={"entries": 51, "lag_ms": 9900, "limit_ms": 10_000})
        self.assertNotIn("lag", await self.findings())
        self.change_status(receive_lag={"entries": 51, "lag_ms": 12_300, "limit_ms": 10_000})
        await self.expect(WARNING, "lag", "51 committed entries", "12.3 s", "bandwidth", "not ready")
        self.change_status(state="catching_up")
        await self.expect(WARNING, "standing", "catching up")

    async def test_etcd_port_near_its_connection_limit_is_a_warning(self) -> None:
        self.assertNotIn("etcd connections", await self.findings())
        self.change_status(clients={"etcd": 80}, etcd_connections_max=100)
        await self.expect(OK, "etcd connections", "80 open, with a limit of 100")
        self.change_status(clients={"etcd": 81})
        await self.expect(WARNING, "etcd connections", "81 open", "raise etcd.connections")

    async def test_age_of_the_last_backup_is_given_and_is_never_a_warning(self) -> None:
        await self.expect(OK, "backup", "none is recorded")
        self.change_status(backup_age_ms=72 * 3_600_000)
        await self.expect(OK, "backup", "from this node is 72h old")

    async def test_unreachable_node_is_a_problem_and_the_machine_is_still_checked(self) -> None:
        found = await self.findings(3, node="http://127.0.0.1:1")
        self.assertEqual(set(found), {"node", "clock", "processors"})
        self.assertEqual(found["node"].state, PROBLEM)
        self.assertIn("cannot reach http://127.0.0.1:1", found["node"].detail)
        code, out, err = await self.run_here("doctor", node="http://127.0.0.1:1")
        self.assertEqual((code, err), (3, ""))
        self.assertIn(b"problem  node: cannot reach", out)
        self.assertIn(b"         -> start the node", out)

    async def test_server_that_is_not_a_node_is_reported(self) -> None:
        found = await self.findings(3, node=self.answering('{"hello": 1}'))
        self.assertIn("is it a node of this version", found["node"].detail)

    async def test_readmission_that_does_not_finish_is_a_warning_on_either_node(self) -> None:
        members = self.node.status()["members"]
        for node_id in (1, 2):
            rows = [{**each, "has_named_disk": each["node_id"] != node_id} for each in members]
            self.change_status(members=rows, links=[{"node_id": 2, "up_ms": 2000}])
            self.assertNotIn("has not finished", await self.text("doctor"))
            self.change_status(links=[{"node_id": 2, "up_ms": 30_000}])
            await self.expect(WARNING, f"node {node_id}", "re-admission has not finished after 30 s", "restart it")
        self.change_status(master=None)
        self.assertIn("re-admission", (await self.findings(1))["node 2"].detail)

    async def test_other_generation_is_a_warning_that_names_the_side_to_reset(self) -> None:
        for generation, older in ((3, "that"), (9, "this")):
            self.change_status(generation=7, other_generations=[{"node_id": 5, "host": "h", "generation": generation}])
            await self.expect("warning", "generations", "node 5 at h", f"'vbcast reset' on each host of {older} node's")

    async def test_rejected_duplicate_is_a_warning_with_its_address(self) -> None:
        self.change_status(duplicates=[{"node_id": 3, "host": "192.0.2.4", "since_ms": 5000}])
        await self.expect(WARNING, "duplicate of node 3", "at 192.0.2.4", "vbcast reset")

    async def test_duplicate_that_may_be_the_member_now_is_not_to_be_reset(self) -> None:
        status = self.node.status()
        for host, peer in (("192.0.2.4", "192.0.2.4:1"), ("::ffff:192.0.2.4", "192.0.2.4:1"), ("192.0.2.4", "name:1")):
            members = [{**each, "peer": peer} if each["node_id"] == 3 else each for each in status["members"]]
            self.change_status(duplicates=[{"node_id": 3, "host": host, "since_ms": 5000}], members=members)
            found = (await self.findings(0))["duplicate of node 3"]
            self.assertIn(f"node 3 is now at {peer}", found.detail)
            self.assertEqual(found.advice.partition("; see ")[0], "keep only one machine running as node 3")

    async def test_duplicate_of_a_removed_member_has_no_current_address(self) -> None:
        self.change_status(duplicates=[{"node_id": 9, "host": "192.0.2.4", "since_ms": 5000}])
        await self.expect(WARNING, "duplicate of node 9", "node 9 is no longer a member")

    async def test_changed_machine_id_is_a_warning(self) -> None:
        self.change_status(machine_change="/etc/machine-id was 'a' and is 'b'")
        await self.expect(WARNING, "machine ID", "/etc/machine-id was 'a' and is 'b'", "persist across boots")

    async def test_missing_master_is_a_problem(self) -> None:
        self.node.master = None
        await self.expect(PROBLEM, "master", "cannot commit", "majority of the voters")

    async def test_missing_quorum_is_a_problem(self) -> None:
        self.node.quorum = False
        await self.expect(PROBLEM, "quorum", "no quorum: 2 of 3 voters are needed")

    async def test_blocked_election_is_explained_and_standings_are_omitted(self) -> None:
        self.node.wait_for("nodes 2, 3 have a new disk")
        words = (
            "no master can be elected: nodes 2, 3 have a new disk",
            "check the network and its firewalls, and otherwise start them",
            "only if you have checked on a member's host",
            "vbcast members replace ID",
        )
        await self.expect(PROBLEM, "master", *words)
        self.assertEqual(set(await self.findings(1)) & {"quorum", "standing", "node 2", "node 3"}, set())

    async def test_quorum_without_spare_voter_is_a_warning(self) -> None:
        self.change_status(quorum={"voters": [1, 3], "needed": 2, "ok": True})
        await self.expect(WARNING, "quorum", "2 of 2 voters are needed: the cluster cannot tolerate another failure")

    async def test_absent_members_are_mentioned_only_if_there_are_any(self) -> None:
        members = self.node.status()["members"]
        for count, voters, advice in (1, [1], "take regular"), (2, [1, 2], "take regular"), (2, [1], "bring back"):
            self.change_status(members=members[:count], quorum={"voters": voters, "needed": len(voters), "ok": True})
            await self.expect(WARNING, "quorum", advice)

    async def test_pair_is_told_its_choices(self) -> None:
        self.change_status(
            members=self.node.status()["members"][:2], quorum={"voters": [1, 2], "needed": 2, "ok": True}
        )
        await self.expect(WARNING, "quorum", "add a witness", "quorum.planned_floor: 1")

    async def test_sole_voter_of_three_members_is_a_warning(self) -> None:
        self.change_status(quorum={"voters": [3], "needed": 1, "ok": True})
        await self.expect(WARNING, "quorum", "node 3 is the only voter of 3 members", "remove quorum.planned_floor")

    async def test_own_absence_is_a_warning(self) -> None:
        self.change_status(standing="catching_up", state="returning")
        await self.expect(WARNING, "standing", "this node is returning", "vbcast inactive end")

    async def test_failed_member_is_a_warning(self) -> None:
        member = {"node_id": 3, "name": "n3", "standing": "failed", "linked": False}
        self.change_status(members=[member])
        await self.expect(WARNING, "node 3", "n3 is failed", "start it")

    async def test_missing_link_is_a_warning_unless_the_member_is_inactive(self) -> None:
        here = {"node_id": 1, "name": "n1", "standing": "normal", "linked": False}
        away = {"node_id": 2, "name": "n2", "standing": "inactive", "linked": False, "kind": "freeze"}
        self.change_status(members=[here, away, {"node_id": 3, "name": "n3", "standing": "normal", "linked": False}])
        await self.expect(WARNING, "node 3", "n3 is normal, but there is no link to it")

    async def test_running_member_without_a_working_link_is_named_with_its_address(self) -> None:
        member = {"node_id": 3, "name": "n3", "peer": "n3:8410", "standing": "failed", "link_fault": True}
        self.change_status(members=[member])
        await self.expect(WARNING, "node 3", "it is running, but there is no working link to it", "n3:8410")

    async def test_non_voter_is_a_warning_unless_it_is_inactive(self) -> None:
        away = {"node_id": 2, "name": "n2", "standing": "inactive", "voter": False, "kind": "freeze"}
        self.change_status(members=[away, {"node_id": 3, "name": "n3", "standing": "catching_up", "voter": False}])
        await self.expect(WARNING, "node 3", "n3 is catching up, and is not a voter", "the whole log")

    async def test_unregistered_disk_is_a_warning_whatever_the_standing(self) -> None:
        self.change_status(members=[{"node_id": 3, "name": "n3", "standing": "normal", "has_named_disk": False}])
        await self.expect(WARNING, "node 3", "n3 is not running on its registered disk", "re-admitted automatically")


class FaultTests(DoctorCase):
    """Tests of how the commands show an absence that a fault has caused."""

    def fail_with(self, node_id: int, fault: str | None, **other: Any) -> None:
        away = {"standing": "inactive", "kind": "storage", "expected_ms": 10_000, "remaining_ms": 8600, "fault": fault}
        away |= other
        members = self.node.status()["members"]
        self.change_status(members=[each | away if each["node_id"] == node_id else each for each in members])

    async def test_members_fault_is_a_warning_with_its_remedy_and_without_a_countdown(self) -> None:
        for fault, name, remedy in (
            ("disk", "disk", "check the disk"),
            ("database", "database", "start its database"),
            ("later\x1b", "later", "vbcast doctor against"),
        ):
            self.fail_with(2, fault)
            await self.expect(WARNING, "node 2", name, remedy)
            doctor_text, status, members = [
                await self.text(*words) for words in (["doctor"], ["status"], ["members", "list"])
            ]
            self.assertIn(remedy, status)
            for text in (status, members):
                self.assertIn(f"fault: {name}", text)
            self.assertNotRegex(doctor_text + status + members, "left of|storage|\x1b")

    async def test_members_fault_is_reported_without_a_master(self) -> None:
        self.fail_with(2, "disk")
        self.change_status(master=None)
        self.assertIn("its disk is stalled", (await self.findings(1))["node 2"].detail)

    async def test_catch_up_is_no_fault_and_has_no_countdown(self) -> None:
        self.fail_with(2, None, unplanned=True)
        await self.expect(OK, "node 2", "catching up")
        status = await self.text("status")
        self.assertIn("database catching up", status)
        self.assertNotRegex(status, "(?i)fault|left of|storage|start")

    async def test_own_catch_up_is_a_warning(self) -> None:
        self.fail_with(1, None, unplanned=True)
        self.change_status(standing="inactive", state="inactive")
        await self.expect(WARNING, "standing", "has caught up", "look for a lock")
        self.assertNotRegex(await self.text("doctor"), "inactive end|start its")

    async def test_unlinked_member_shows_its_planned_change_or_is_not_connected(self) -> None:
        self.fail_with(2, None, linked=False, kind="reboot")
        await self.expect(OK, "node 2", "reboot", "left of")
        self.fail_with(2, None, linked=False, unplanned=True)
        await self.expect(WARNING, "node 2", "not connected", "start it, or check")
        self.assertNotRegex(await self.text("status"), "left of|storage|catching up")

    async def test_fault_hides_no_other_warning(self) -> None:
        for other, warning in ({"link_fault": True}, "no working link"), ({"has_named_disk": False}, "registered disk"):
            self.fail_with(2, "disk", **other)
            report = " ".join((await self.text("doctor")).split())
            self.assertIn("its disk is stalled", report)
            self.assertIn(warning, report)

    async def test_own_fault_that_the_log_does_not_record_yet_gets_its_advice(self) -> None:
        self.change_status(standing="inactive", state="inactive")
        self.assertIn("inactive end", (await self.findings())["standing"].advice)
        self.change_status(databases=[{"name": "bank", "outage": "refused"}])
        self.assertIn("start its database", (await self.findings())["standing"].advice)
        self.change_status(databases=[], disk={"standing_ms": 5000})
        self.assertIn("check the disk", (await self.findings(1))["standing"].advice)

    async def test_own_fault_is_not_to_be_ended_by_the_operator(self) -> None:
        self.fail_with(1, "database")
        self.change_status(standing="inactive", state="inactive")
        for outage, cause, remedy in (("refused", "is unavailable", "start"), (None, "has not caught up", "overload")):
            self.change_status(databases=[{"name": "bank", "outage": outage}])
            found = (await self.findings())["standing"]
            self.assertEqual((found.state, found.detail), (WARNING, f"this node is inactive: its database {cause}"))
            self.assertIn(remedy, found.advice)
            self.assertNotIn("inactive end", await self.text("doctor"))


class StoreTests(DoctorCase):
    """Tests of the findings about the size of the key-value store."""

    def change(self, size_mib: int, **other: Any) -> None:
        """Give the node 1 GiB of memory, and a store of this size."""
        store = {**KeyValueManager().to_json(), "size_bytes": size_mib << 20, "keys": 10, **other}
        self.change_status(kv_stores=[store], memory_bytes=1 << 30)

    async def test_small_store_is_ok(self) -> None:
        self.change(5)
        await self.expect(OK, "store kv", "5MiB in 10 keys, no quota")
        self.assertIn("store kv: 5MiB in 10 keys, no quota", await self.text("status"))

    async def test_store_that_nears_the_memory_is_a_warning(self) -> None:
        for size_mib, keys in ((800, 10), (100, 3_000_000)):
            self.change(size_mib, keys=keys)
            await self.expect(WARNING, "memory", "of the node's 1.0GiB", "set kv.quota")

    async def test_quota_that_exceeds_the_memory_is_a_warning(self) -> None:
        self.change(5, quota_bytes=2 << 30, history_bytes=64 << 20)
        await self.expect(WARNING, "quota", "has only 1.0GiB", "set kv.quota to 252MiB on every node")

    async def test_store_that_nears_its_quota_is_a_warning(self) -> None:
        self.change(95, quota_bytes=100 << 20)
        await self.expect(WARNING, "store kv", "quota 100MiB: nearly full", "raise kv.quota")

    async def test_alarms_are_problems(self) -> None:
        self.change(101, quota_bytes=100 << 20)
        await self.expect(PROBLEM, "store kv", "NOSPACE", "delete keys")
        self.assertIn("ALARM NOSPACE: store kv is above its quota", await self.text("status"))
        self.change(1, alarms=[{"alarm": "CORRUPT", "member": 2, "manual": True}])
        await self.expect(PROBLEM, "store kv", "CORRUPT", "etcdctl alarm disarm")


class SecurityTests(DoctorCase):
    """Tests of the findings about TLS and certificates."""

    def change(self, mode: str, valid_days: int | None = 700, plain: tuple[int, ...] = ()) -> None:
        """Set the security section of the node's status."""
        valid_ms = None if valid_days is None else valid_days * 86_400_000
        document = {"mode": mode, "plain_members": list(plain), "valid_until": "2030-01-01", "valid_ms": valid_ms}
        self.change_status(security=document)

    async def test_tls_only_node_is_ok(self) -> None:
        self.change("tls")
        await self.expect(OK, "security", "nodes must present a certificate")

    async def test_failing_renewal_is_reported(self) -> None:
        self.change_status(security={"mode": "tls", "problems": ["cannot renew node1.pem"]})
        await self.expect(WARNING, "certificate", "cannot renew node1.pem", "keeps trying")

    async def test_expiring_ca_and_missing_address_are_reported_with_their_remedies(self) -> None:
        document = {"mode": "tls", "valid_until": "2030-01-01", "valid_ms": 86_400_000}
        self.change_status(security={**document, "expiring_ca": "CN=below"})
        await self.expect(WARNING, "certificate", "its CA, CN=below, expires on", "vbcast cert rotate")
        self.change_status(security={**document, "valid_ms": None, "missing_hosts": ["192.0.2.9"]})
        await self.expect(WARNING, "certificate", "lacks the address 192.0.2.9", "vbcast cert renew --host 192.0.2.9")

    async def test_insecure_node_is_a_warning(self) -> None:
        self.change("plain", valid_days=None)
        await self.expect(WARNING, "security", "anyone who can connect has full access", "docs/operations/security.md")

    async def test_node_that_still_accepts_plaintext_is_a_warning(self) -> None:
        self.change("both", plain=(2, 3))
        await self.expect(
            WARNING, "security", "also accepts plaintext connections", "give these nodes certificates: 2, 3;"
        )
        self.change("both")
        await self.expect(WARNING, "security", "once every node has a certificate, remove 'insecure: true'")

    async def test_only_recent_plaintext_clients_are_reported(self) -> None:
        self.change("tls")
        times_ms = {"192.0.2.1": 2000, "192.0.2.2": RECENT_MS + 1}
        came = [{"address": address, "port": "http", "since_ms": since_ms} for address, since_ms in times_ms.items()]
        self.change_status(plain_programs=came)
        what = "rejected 2s ago for connecting without TLS"
        await self.expect(WARNING, "client at 192.0.2.1 (http)", what, "configure it to use TLS")

    async def test_expiring_certificate_is_a_warning_and_expired_one_a_problem(self) -> None:
        self.change("tls", valid_days=30)
        await self.expect(WARNING, "certificate", "expires on 2030-01-01", "vbcast cert renew")
        self.change("tls", valid_days=0)
        await self.expect(PROBLEM, "certificate", "expired on 2030-01-01", "vbcast cert renew")


class DiskTests(DoctorCase):
    """Tests of the findings about the disk and about rejected links."""

    disk: ClassVar[dict[str, Any]] = {
        "sqlite": "3.55.0", "free_bytes": 3 << 30, "size_bytes": 9 << 30,
        "filled_bytes_per_s": 0, "full_in_ms": None, "shortage": "", "standing_ms": 0,
    }  # fmt: skip

    async def test_healthy_disk_is_ok(self) -> None:
        self.change_status(disk=self.disk)
        await self.expect(OK, "disk", "3.0GiB free; SQLite 3.55.0")

    async def test_low_space_is_a_warning(self) -> None:
        self.change_status(disk={**self.disk, "shortage": "20MiB are left"})
        await self.expect(WARNING, "disk", "low on space: 20MiB are left", "free up space")

    async def test_disk_is_compared_with_the_space_that_the_data_needs(self) -> None:
        self.change_status(disk={**self.disk, "usable_bytes": 4 << 30, "required_bytes": 4 << 30})
        await self.expect(OK, "disk size", "needs up to 4.0GiB")
        self.change_status(disk={**self.disk, "usable_bytes": 4 << 30, "required_bytes": 5 << 30})
        await self.expect(WARNING, "disk size", "needs up to 5.0GiB", "can use 4.0GiB", "enlarge the disk")

    async def test_postponed_merge_is_a_warning(self) -> None:
        self.change_status(state_on_disk={"merge_postponed": "1MiB is free"})
        await self.expect(WARNING, "snapshot merge", "postponed", "1MiB is free", "free up space")

    async def test_files_set_aside_are_reported_with_the_command_that_removes_them(self) -> None:
        folder = {"path": "/my data/damaged/1", "reason": "entry 7 is corrupt; move it away", "size_bytes": 3 << 20}
        self.change_status(disk={**self.disk, "set_aside": [folder]})
        words = ("3MiB of corrupt files", "(entry 7 is corrupt)", "rm -r '/my data/damaged/1'")
        await self.expect(WARNING, "repair", *words)
        self.assertIn("REPAIRED: this node set 3MiB", await self.text("status"))

    async def test_stalled_disk_is_a_problem(self) -> None:
        self.change_status(disk={**self.disk, "standing_ms": 2500})
        await self.expect(PROBLEM, "disk", "a write has taken 2.5s so far", "check the disk")

    async def test_rejected_link_is_reported_with_its_reason_with_or_without_a_master(self) -> None:
        members = [{**each, "linked": each["node_id"] != 3} for each in self.node.status()["members"]]
        self.change_status(members=members, objections=[{"node_id": 3, "reason": "members: node 3 has another list"}])
        await self.expect(PROBLEM, "node 3", "no link to this node: members: node 3 has another list", "configurations")
        self.change_status(master=None)
        found = await self.findings(1)
        self.assertEqual({each.about for each in found.values() if each.state == PROBLEM}, {"master", "node 3"})

    async def test_different_settings_of_a_linked_member_are_a_warning(self) -> None:
        members = [{**each, "linked": True} for each in self.node.status()["members"]]
        self.change_status(members=members, objections=[{"node_id": 3, "reason": "heartbeat.timeout is 5s"}])
        await self.expect(WARNING, "settings of node 3", "heartbeat.timeout is 5s", "compare the two configurations")
        self.assertIn("\nnode 3: heartbeat.timeout is 5s\n", await self.text("status"))

    async def test_status_shows_link_and_disk_problems(self) -> None:
        members = [{**each, "linked": each["node_id"] != 3} for each in self.node.status()["members"]]
        self.change_status(
            members=members,
            disk={**self.disk, "standing_ms": 2500},
            objections=[{"node_id": 3, "reason": "another id"}],
        )
        shown = await self.text("status")
        self.assertIn("no link with node 3: another id\nDISK STALLED: a write has taken 2.5s so far\n", shown)
        self.assertIn("3  n3    no link", shown)
        self.change_status(disk={**self.disk, "shortage": "20MiB are left"})
        self.assertIn("DISK LOW ON SPACE: 20MiB are left\n", await self.text("status"))
        members = [{**each, "standing": "failed"} for each in members]
        self.change_status(members=members, stopped=[3])
        self.assertIn("\nnode 3 was stopped\n", await self.text("status"))


class SlownessTests(DoctorCase):
    """Tests of the findings about a slow disk, late timers and slow links."""

    async def test_slow_disk_is_a_warning_and_is_not_called_ok(self) -> None:
        self.change_status(disk=DiskTests.disk, slowness={"sync_ms": 300})
        await self.expect(WARNING, "disk", "about 300 ms", "data_dir")
        self.assertNotRegex(await self.text("doctor"), "ok +disk")

    async def test_slow_disk_hides_neither_a_stall_nor_low_space(self) -> None:
        self.change_status(disk={**DiskTests.disk, "standing_ms": 2500}, slowness={"sync_ms": 300})
        await self.expect(PROBLEM, "disk", "2.5s so far", "about 300 ms")
        self.change_status(disk={**DiskTests.disk, "shortage": "20MiB are left"})
        await self.expect(WARNING, "disk", "20MiB are left", "free up space", "about 300 ms")

    async def test_late_timers_are_a_warning(self) -> None:
        self.change_status(slowness={"late_ms": 120})
        await self.expect(WARNING, "timers", "120 ms late", "CPU limit")

    async def test_slow_or_lossy_link_is_a_warning(self) -> None:
        self.change_status(slowness={"links": [{"node_id": 2}, {"node_id": 3, "round_trip_ms": 200}]})
        await self.expect(WARNING, "round trips to node 3", "about 200 ms", "wan preset")
        self.change_status(slowness={"links": [{"node_id": 3, "retransmissions": 40}]})
        await self.expect(WARNING, "packets to node 3", "40 recent retransmissions")

    async def test_missing_master_is_blamed_on_slowness_only_if_a_majority_is_linked(self) -> None:
        for linked, advice in ((True, "this node's disk is slow"), (False, "can reach this node")):
            members = [{"node_id": k, "linked": linked and k == 2} for k in (1, 2, 3)]
            quorum = {"voters": [1, 2, 3], "needed": 2}
            self.change_status(master=None, members=members, quorum=quorum, slowness={"sync_ms": 300})
            self.assertIn(advice, (await self.findings(1))["master"].advice)


class AdapterTests(DoctorCase):
    async def test_no_adapter_is_a_warning(self) -> None:
        self.node.adapters = []
        await self.expect(WARNING, "adapters", "no adapter gives this node advance notice", "vbcast inactive run")
        self.change_status(adapters=None)
        await self.expect(WARNING, "adapters", "no adapter gives this node advance notice")

    async def test_pause_adapter_alone_is_a_warning(self) -> None:
        """Every node has the pause adapter, which detects pauses but gives no advance notice."""
        self.node.adapters = [adapter(adapter="pause", kinds=[])]
        await self.expect(WARNING, "adapters", "no adapter gives this node advance notice", "vbcast inactive run")
        self.assertEqual((await self.findings())["adapter pause"].state, OK)

    async def test_lost_adapter_is_a_problem(self) -> None:
        problem = "/run/guest.sock: no such file; start the guest"
        self.node.adapters = [adapter(), adapter(adapter="qmp-2", state="lost", problem=problem, since_ms=4000)]
        await self.expect(PROBLEM, "adapter qmp-2", f"not connected for 4s: {problem}", "docs/adapters")

    async def test_adapter_that_is_still_starting_is_a_warning(self) -> None:
        self.node.adapters = [adapter(state="starting", where="", since_ms=61_000)]
        await self.expect(WARNING, "adapter qmp", "starting for 61s", "node's log")

    async def test_changes_in_progress_are_counted(self) -> None:
        self.node.adapters = [adapter(where="", under_way=["migration"])]
        await self.expect(OK, "adapter qmp", "connected to its platform", ", changes in progress: 1")


def hook(**other: Any) -> dict[str, Any]:
    """Return a hook's entry in a node's status."""
    return {"program": "./fence", "problem": "", "problem_ms": None, "counters": {"done": 7, "dropped": 0}, **other}


class HookTests(DoctorCase):
    async def test_successful_hook_is_ok(self) -> None:
        self.node.hooks = [hook()]
        await self.expect(OK, "hooks[0]", "./fence: successful runs: 7")

    async def test_failing_hook_is_a_problem(self) -> None:
        self.node.hooks = [hook(), hook(problem="exited with code 1; output: no route", problem_ms=61_000)]
        detail = "./fence has been failing for 61s: exited with code 1; output: no route"
        await self.expect(PROBLEM, "hooks[1]", detail, "the node's log")

    async def test_hook_that_drops_events_is_a_warning(self) -> None:
        self.node.hooks = [hook(counters={"dropped": 3})]
        await self.expect(WARNING, "hooks[0]", "events dropped: 3", "make it faster")


class PredictionTests(DoctorCase):
    """Tests of the findings about the accuracy of announced durations."""

    async def test_accurate_durations_are_ok(self) -> None:
        self.node.past = past(3.0, 3.6, 4.0, 5.0)
        await self.expect(
            OK, "migrate_out by qmp", "absences: 4; the median took 95% of the announced time, 75% ended on time"
        )
        await self.expect(OK, "history", "absences recorded: 4")

    async def test_advice_for_short_durations_depends_on_their_basis(self) -> None:
        for basis, advice in {
            "fixed": "estimates: migrate_out: 10s, or more",
            "configured": "estimates: migrate_out: 10s, or more",
            "told": "announce it with --expect 10s, or more",
            "platform": "inactivity.margin to 2.4 or more on every node",
            "formula": "these durations are estimated (formula)",
            "learned": "these durations are estimated (learned)",
        }.items():
            self.node.past = past(3.0, 3.0, 3.0, 9.5, 9.6, basis=basis)
            detail = "absences: 5; 40% overran their deadline (1.5 times the announced duration)"
            await self.expect(PROBLEM, "migrate_out by qmp", "too short", detail, advice)

    async def test_overdue_absences_count_as_overruns(self) -> None:
        self.node.past = past(*[6.0] * 5, outcome="overdue", basis="fixed", kind="freeze")
        await self.expect(PROBLEM, "freeze by qmp", "absences: 5; 100%", "estimates: freeze: 6s, or more")

    async def test_suggested_margin_is_capped_at_the_configurable_maximum(self) -> None:
        self.node.past = past(*[4000.0] * 5)
        await self.expect(PROBLEM, "migrate_out by qmp", "inactivity.margin to 100 or more")

    async def test_small_sample_or_rare_overrun_is_only_a_warning(self) -> None:
        self.node.past = past(9.0, 9.0)
        await self.expect(WARNING, "migrate_out by qmp", "absences: 2; 100%")
        self.node.past = past(*[3.0] * 19, 9.0)
        await self.expect(WARNING, "migrate_out by qmp", "absences: 20; 5%")

    async def test_short_durations_within_the_margin_are_a_warning(self) -> None:
        self.node.past = past(5.0, 5.0, 3.0, basis="fixed")
        await self.expect(WARNING, "migrate_out by qmp", "short, but within the deadline", "migrate_out: 5s")

    async def test_far_too_long_durations_are_a_warning_only_if_the_user_sets_them(self) -> None:
        self.node.past = past(*[0.3] * 5, basis="configured")
        await self.expect(WARNING, "migrate_out by qmp", "far too long", "migrate_out: 1s would cover 90%")
        self.node.past = past(*[0.3] * 5, basis="told")
        await self.expect(WARNING, "migrate_out by qmp", "far too long", "--expect 1s would cover")
        self.node.past = past(*[0.3] * 5, basis="learned")
        await self.expect(OK, "migrate_out by qmp")
        self.node.past = past(*[0.3] * 4, basis="fixed")
        await self.expect(OK, "migrate_out by qmp")

    async def test_unsafe_absence_that_went_ahead_is_a_warning(self) -> None:
        self.node.past = past(3.0, 3.0) + past(3.0, confirmed=False, unsafe="too few voters")
        self.node.past += past(3.0, unsafe="not that one", outcome="cancelled")
        detail = "absences recorded: 4; unsafe ones that went ahead: 1, most recently: too few voters"
        await self.expect(WARNING, "history", detail, "in a pair, add a witness or set quorum.planned_floor: 1")

    async def test_malformed_history_is_a_warning_and_other_checks_still_run(self) -> None:
        for wrong in (
            {},
            {"margin": 1.5, "absences": [7]},
            {**self.node.history(), "predictions": [{"kind": "freeze"}]},
        ):
            self.patch(self.node, "history", lambda wrong=wrong: wrong)
            await self.expect(WARNING, "history", "unexpected response from", "the same version of vbcast")


class PauseTests(DoctorCase):
    """Tests of the findings about unannounced pauses and the platform."""

    def pause_at(self, *moments: tuple[int, int, int]) -> None:
        """Report unannounced pauses, each by its local day, hour and minute."""
        times = [time.mktime((2026, 1, *each, 0, 0, 0, -1)) for each in moments]
        self.node.pauses = {"days": 30, "announced": 4, "unannounced": times}

    async def test_occasional_pauses_are_only_counted(self) -> None:
        self.pause_at((1, 2, 0), (1, 2, 10), (2, 2, 5), (3, 14, 0))
        await self.expect(OK, "pauses", "4 of 8 were announced in the last 30 days")

    async def test_pauses_at_the_same_time_of_day_are_pointed_out(self) -> None:
        self.pause_at((1, 23, 55), (2, 9, 0), (3, 0, 10), (5, 23, 58))
        await self.expect(WARNING, "pauses", "recur at about 23:55, on 3 days", "vbcast platform")

    async def test_pauses_around_the_clock_do_not_recur(self) -> None:
        self.pause_at(*((day, hour, 0) for day in (1, 2, 3) for hour in range(24)))
        found = (await self.findings())["pauses"]
        self.assertEqual((found.state, found.detail), (WARNING, "4 of 76 were announced in the last 30 days"))

    async def test_working_hook_replaces_the_warning_about_adapters(self) -> None:
        self.node.adapters = []
        self.node.past = past(3.0, member=1, kind="snapshot", source="freeze-hook")
        await self.expect(OK, "platform", "; seen working: backups")


class MachineTests(DoctorCase):
    """Tests of the findings about the machine that runs the command."""

    async def test_machine_that_slept_is_a_warning(self) -> None:
        self.patch(doctor, "Clocks", lambda: Clocks(lambda: 5.0, lambda: 65.0))
        await self.expect(WARNING, "clock", "slept for 1m", "logind")

    async def test_missing_boottime_clock_is_a_warning(self) -> None:
        boottime = time.CLOCK_BOOTTIME
        del time.CLOCK_BOOTTIME
        self.addCleanup(setattr, time, "CLOCK_BOOTTIME", boottime)
        await self.expect(WARNING, "clock", "no CLOCK_BOOTTIME")

    async def test_high_steal_time_is_a_warning(self) -> None:
        self.use_stat(STAT.format(stolen=100))
        await self.expect(WARNING, "processors", "CPU steal time is 10.0 %", "heartbeat.timeout")

    async def test_unreadable_steal_time_is_a_warning(self) -> None:
        for text in ("", "cpu", "cpu 1 2 3", "cpu a b c d e f g h", "cpu 0 0 0 0 0 0 0 0"):
            self.use_stat(text)
            await self.expect(WARNING, "processors", "cannot read the CPU steal time")
        self.patch(doctor, "PROC_STAT", Path(self.mktemp()))
        await self.expect(WARNING, "processors", "cannot read the CPU steal time")


class RealMachineTests(CliCase):
    """Tests with the real clocks and the real /proc/stat."""

    async def test_clock_and_cpu_are_reported_and_are_never_a_problem(self) -> None:
        out = await self.text("doctor")
        for about in ("clock: ", "processors: "):
            self.assertIn(about, out)


class HistoryTests(CliCase):
    """Tests of ``vbcast inactive history``."""

    async def test_empty_history_prints_only_headings(self) -> None:
        self.assertEqual((await self.text("inactive", "history")).splitlines()[1:], [])
        self.assertEqual(await self.to_json("inactive", "history"), self.node.history())

    async def test_history_lists_absences_and_statistics(self) -> None:
        self.node.past = past(3.0, 5.0)
        self.node.past += past(9.0, kind="freeze", source="azure", confirmed=False, unsafe="too few", basis="fixed")
        self.node.past += past(1.0, kind="freeze", source="azure", confirmed=False, outcome="cancelled")
        rows = [line.split() for line in (await self.text("inactive", "history")).splitlines()]
        began = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(1)).split()
        node = str(self.node.past[0].member)
        self.assertEqual(rows[1], [*began, node, "migrate_out", "qmp", "4s", "3s", "formula", "confirmed", "done"])
        self.assertEqual([row[-2:] for row in rows[3:5]], [["unsafe", "done"], ["none", "cancelled"]])
        self.assertEqual(rows[-2], ["freeze", "azure", "1", "0", "225%", "0%", "0%", "9s"])
        self.assertEqual(rows[-1], ["migrate_out", "qmp", "2", "0", "100%", "50%", "100%", "5s"])
        self.assertEqual(await self.to_json("inactive", "history"), self.node.history())

    async def test_last_limits_the_list_but_not_the_statistics(self) -> None:
        self.node.past = [msgspec.structs.replace(each, source=f"s{n}") for n, each in enumerate(past(*[1.0] * 25))]
        for words, first, count in (((), "s5", 20), (("--last", "2"), "s23", 2), (("--last", "0"), "s0", 25)):
            head, _, figures = (await self.text("inactive", "history", *words)).partition("\n\n")
            self.assertEqual((head.splitlines()[1].split()[4], len(head.splitlines()) - 1), (first, count))
            self.assertEqual(len(figures.splitlines()) - 1, 25)

    async def test_malformed_history_is_reported_as_unexpected(self) -> None:
        for document in ("{}", '{"absences": [1], "predictions": []}', '{"absences": [], "predictions": {}}'):
            await self.fails(3, "inactive", "history", says="unexpected response from", node=self.answering(document))


@extended
class RealNodeTests(unittest.SynchronousTestCase):
    """Tests against real node processes."""

    def vbcast(self, *words: str) -> tuple[int, Any]:
        """Run a command against node 1, and return its exit code and JSON output."""
        command = [sys.executable, "-m", "txvbcast.cli.main", "--json", "--node", self.cluster[1].api.url, *words]
        done = subprocess.run(command, capture_output=True, check=False, timeout=60)
        return done.returncode, json.loads(done.stdout)

    def start(self, nodes: int) -> None:
        """Start a cluster, and wait until the lowest id is master."""
        self.cluster = ForkedCluster(Path(self.mktemp()).absolute(), nodes)
        self.addCleanup(self.cluster.stop)
        tolerate_stalls(self.cluster)
        self.cluster.start()
        wait_for_lowest_master(self.cluster)

    def hindrance(self) -> str:
        """Return node 1's reason why no master can be elected."""
        status = self.cluster[1].status()
        assert status is not None
        return str(status["quorum"]["hindrance"])

    def test_two_node_cluster_waits_for_a_lost_disk_until_it_is_replaced(self) -> None:
        self.start(2)
        self.cluster[2].kill()
        shutil.rmtree(self.cluster[2].data_dir)
        self.cluster.wait("node 1 waits for node 2", lambda: "node 2 is not connected" in self.hindrance())
        code, found = self.vbcast("doctor")
        (finding,) = [each for each in found["findings"] if each["state"] == PROBLEM]
        self.assertEqual((code, finding["about"]), (1, "master"))
        self.assertIn("node 2 is not connected", finding["detail"])
        self.assertEqual(self.vbcast("members", "replace", "2"), (0, {"member": 2, "master": 1, "hindrance": ""}))
        self.cluster[2].start()
        self.cluster.wait_settled()
        self.assertEqual(self.hindrance(), "")

    def test_past_durations_survive_a_restart_and_set_the_next_estimate(self) -> None:
        self.start(3)
        for _ in range(PAST_MIN):
            code, document = self.vbcast("inactive", "run", "--kind", "reboot", "--", "true")
            self.assertEqual(code, 0, document)
            self.cluster.wait_settled()
        self.cluster[1].stop()
        self.cluster[1].start()
        self.cluster.wait_settled()
        _, history = self.vbcast("inactive", "history")
        self.assertEqual([each["basis"] for each in history["absences"]], ["fixed"] * PAST_MIN)
        api = self.cluster[1].api  # starts no process, so the absence ends within its estimate
        begun = api.send("POST", "/v1/inactive", body={"kind": "reboot"}).to_json()
        (change,) = api.get("/v1/inactive").field("changes", list)
        api.send("DELETE", f"/v1/inactive/{begun['change_id']}", {"outcome": "done"})
        self.assertEqual(change["basis"], "learned")
        self.assertLess(begun["expected_ms"], history["absences"][0]["announced_ms"])
        wait_for_lowest_master(self.cluster)  # a new master has no quorum until its term has opened
        self.cluster.wait_settled()
        code, found = self.vbcast("doctor")
        self.assertEqual((code, found["problems"]), (0, 0), found)
        (finding,) = [each for each in found["findings"] if each["about"] == "reboot by operator"]
        self.assertIn(f"absences: {PAST_MIN + 1}", finding["detail"])


class VersionTests(DoctorCase):
    async def test_versions_are_listed_in_the_order_of_their_release(self) -> None:
        members = [{**each, "version": "0.9.0"} for each in self.node.status()["members"]]
        self.change_status(version="0.10.0", members=members)
        await self.expect(WARNING, "versions", "0.9.0 on nodes 2, 3; 0.10.0 on node 1")

    async def test_mixed_versions_are_a_warning_that_names_the_nodes(self) -> None:
        members = [{**each, "version": "0.5.0"} for each in self.node.status()["members"]]
        self.change_status(version="0.5.0", level=12, members=members)
        self.assertNotIn("versions", await self.findings())
        for version, shown in (("0.4.0", "0.4.0"), (None, "an unknown version")):
            members[-1]["version"] = version
            await self.expect(WARNING, "versions", f"{shown} on node {members[-1]['node_id']}", "level 12", "backup")

    async def test_member_that_has_not_reported_its_settings_is_left_out_of_the_comparison(self) -> None:
        self.change_status(settings={"compared": [1, 3], "differences": []})
        await self.expect(OK, "settings", "no difference in the cluster-wide settings of nodes 1, 3")


class LevelHoldTests(DoctorCase):
    def hold(self, level: int, *holds: int | None) -> None:
        members = [
            {**each, "hold_level": hold} for each, hold in zip(self.node.status()["members"], holds, strict=True)
        ]
        self.change_status(level=level, members=members)

    async def test_hold_is_a_warning_that_names_its_members_and_the_withheld_features(self) -> None:
        self.patch(hold_checks, "FEATURES", {LEVEL: ("the old",), LEVEL + 1: ("the new", "the newer")})
        self.hold(LEVEL, LEVEL, None, LEVEL)
        await self.expect(WARNING, "feature level", f"{LEVEL} on n1, n3 withholds the new; the newer", "reload")

    async def test_hold_below_the_minimum_on_nodes_of_the_last_release_is_a_warning(self) -> None:
        self.hold(LEVEL_MIN - 1, None, LEVEL_MIN - 1, None)
        await self.expect(WARNING, "feature level", "on n2 withholds", "upgraded nodes need for writes", "reload")

    async def test_wait_for_a_hold_is_a_problem_that_its_removal_ends(self) -> None:
        self.hold(LEVEL_MIN - 1, None, LEVEL_MIN - 1, None)
        self.change_status(level_wait="remove hold_level on node 2")
        found = json.loads((await self.run_here("--json", "doctor"))[1])["findings"]
        (advice,) = [each["advice"] for each in found if each["detail"] == "remove hold_level on node 2"]
        self.assertIn("remove hold_level on every member", advice)

    async def test_hold_below_the_level_is_reported_as_ignored(self) -> None:
        self.hold(LEVEL, None, LEVEL - 1, None)
        await self.expect(OK, "feature level", "on n2 is too low to have an effect")

    async def test_hold_at_the_level_of_this_version_withholds_nothing(self) -> None:
        self.hold(LEVEL, None, LEVEL, None)
        await self.expect(OK, "feature level", "withholds nothing")

    def test_each_level_that_can_be_withheld_has_its_features_listed(self) -> None:
        self.assertEqual(list(hold_checks.FEATURES), list(range(LEVEL_MIN + 1, LEVEL + 1)))
        for level, features in hold_checks.FEATURES.items():
            self.assertEqual(len(features), list(vars(levels).values()).count(level))


class FeatureLevelTests(DoctorCase):
    """Tests of a cluster whose log is below the lowest feature level for writes."""

    WAIT = "the cluster takes no writes until node 3 is started"

    def wait_at(self, level: int) -> None:
        self.change_status(level=level, level_wait=self.WAIT)

    async def test_wait_is_a_problem_that_a_start_or_a_removal_ends(self) -> None:
        self.wait_at(MEMBERS_LEVEL)
        await self.expect(PROBLEM, "feature level", self.WAIT, "with this version", "vbcast members remove ID")
        self.assertNotIn("force-quorum", (await self.findings(1))["feature level"].advice)

    async def test_log_that_cannot_change_its_members_needs_a_forced_quorum(self) -> None:
        self.wait_at(MEMBERS_LEVEL - 1)
        await self.expect(PROBLEM, "feature level", self.WAIT, "with this version", "vbcast members force-quorum")
        self.assertNotIn("members remove", (await self.findings(1))["feature level"].advice)

    async def test_wait_is_also_reported_without_a_master(self) -> None:
        self.wait_at(7)
        self.change_status(master=None)
        self.assertEqual((await self.findings(1))["feature level"].detail, self.WAIT)

    async def test_status_shows_the_wait(self) -> None:
        self.assertNotIn("NO WRITES", await self.text("status"))
        self.wait_at(7)
        self.assertIn(f"NO WRITES: {self.WAIT}", await self.text("status"))

    async def test_node_that_writes_at_a_low_level_has_no_such_problem(self) -> None:
        self.change_status(level=7)
        self.assertNotIn("feature level", await self.findings())

    async def test_advice_for_a_rejected_peer_fits_the_reason(self) -> None:
        ours, theirs = (hello(node_id, peers(3)) for node_id in (1, 3))
        recovered = replace(theirs, cluster_id=f"{theirs.cluster_id}/9", generation=9)
        for reason, advice in (
            (too_old(replace(theirs, level=7), 1), "start node 3 with this version"),
            (check_hello(ours, recovered), "keep one generation"),
            (check_hello(ours, replace(theirs, cluster_id="other")), "compare the two configurations"),
        ):
            members = [{**each, "linked": each["node_id"] != 3} for each in self.node.status()["members"]]
            self.change_status(members=members, objections=[{"node_id": 3, "reason": reason}])
            await self.expect(PROBLEM, "node 3", reason, f"-> {advice}")

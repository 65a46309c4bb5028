"""Each lasting condition that ``vbcast doctor`` warns of has a metric, or a stated reason why it has none."""

import ast
from collections import Counter

from twisted.trial import unittest

from tests import ROOT
from txvbcast.api.http.metrics import METRICS


class Exempt(str):
    """The reason why a condition has no metric."""


LOCAL = Exempt("The command finds this on its own machine; the node does not know it.")
CHOSEN = Exempt("This follows from the node's configuration alone, so it cannot begin unnoticed.")
UPGRADE = Exempt("This is a normal step of an upgrade, which an operator is attending.")
UNREACHABLE = Exempt("A node that does not respond serves no metric; Prometheus records that as 'up'.")
DERIVED = Exempt("This only adds to another finding on the same subject.")

#: For each function, one item for each of its findings that can be a warning or a problem, in the order of the source.
#: An item names metrics, without their prefix and separated by spaces.
CONDITIONS: dict[str, list[str]] = {
    "cluster_checks.of_cluster": [Exempt("An outdated member list is harmless until the node loses its disk.")],
    "cluster_checks._overdue_readmissions": ["member_disk_registered"],
    "cluster_checks._versions": [UPGRADE],
    "cluster_checks._level_wait": ["member_linked"],
    "cluster_checks._other_generation": ["other_generations"],
    "cluster_checks._refusal": ["member_linked"],
    "cluster_checks._difference": ["settings_differences"],
    "cluster_checks._no_master": ["has_quorum", "has_master", "has_quorum"],
    "cluster_checks._quorum": ["voters", "voters"],
    "cluster_checks._own": ["node_state member_absent_seconds"],
    "cluster_checks._lag": ["receive_lag_seconds receive_lag_limit_seconds"],
    "cluster_checks._fault": ["member_fault"],
    "cluster_checks._member": [
        "member_linked", "member_disk_registered", "member_linked", "member_standing", "member_linked", "member_voter",
    ],
    "cluster_checks.of_settings": ["missing_managers"],
    "cluster_checks._differing_setting": ["settings_differences"] * 5,
    "data_checks._overdue": ["database_comparison_overdue"],
    "data_checks._refusing": ["corruption_detected"],
    "data_checks.of_incidents": ["database_incidents_total"],
    "hold_checks.of_level_holds": [CHOSEN],
    "identity_checks.of_duplicates": [Exempt("This lists past rejections; no node knows whether the copy remains.")],
    "identity_checks.of_machine_id": ["member_disk_registered"],
    "link_checks.with_connection_errors": ["member_linked"],
    "doctor.of_status": [Exempt("The repair is over, and only its files remain. The event node_repaired counts it.")],
    "doctor._etcd_connections": ["clients etcd_connections_max"],
    "doctor._snapshots": ["snapshot_failing"],
    "doctor._disk": ["disk_standing_seconds", "disk_free_bytes disk_full_in_seconds"],
    "data_checks.of_corruption_check": [
        "corruption_detected manager_snapshots_differ",
        Exempt("This describes one past check, and is no condition of the node."),
    ],
    "doctor._database": ["database_available", "database_pending_seconds"],
    "doctor._store": ["kv_alarm", "kv_size_bytes kv_quota_bytes"],
    "doctor._memory": [CHOSEN, "kv_size_bytes kv_history_size_bytes kv_keys"],
    "doctor._adapters": [CHOSEN],
    "doctor._platform": [LOCAL],
    "doctor._adapter": ["adapter_connected"] * 2,
    "doctor._hook": ["hook_runs_total"] * 2,
    "doctor._actions": ["action_failed action_dropped_runs"],
    "doctor._clock": [LOCAL] * 2,
    "doctor._steal": [LOCAL] * 2,
    "dump_checks.of_copies": ["corruption_detected missing_managers", "node_state"],
    "dump_checks.of_initial_rows": ["snapshot_failing"],
    "history_checks.of_history": [Exempt("The command, not the node, has failed to read the history.")],
    "history_checks._pauses": ["unannounced_pauses_total"] * 2,
    "history_checks._unsafe": ["absences_unsafe_total"],
    "history_checks._prediction": [
        "absences_overdue_total", *["absences_announced_seconds_total absences_actual_seconds_total"] * 2,
    ],
    "permission_checks._stray": [Exempt("This follows an operator's change of the members, and cannot begin later.")],
    "security_checks.of_security": ["certificate_valid_seconds ca_valid_seconds", "certificate_problems", CHOSEN],
    "security_checks.of_renewal": ["certificate_problems"],
    "security_checks.of_imported_certificates": [LOCAL],
    "security_checks._etcd_port": [
        CHOSEN, CHOSEN, "etcd_certificate_valid_seconds etcd_client_ca_valid_seconds", CHOSEN,
    ],
    "security_checks._tls_mode": [CHOSEN] * 3,
    "security_checks.of_plaintext_clients": [Exempt("This lists past connections, as a guide for enabling TLS.")],
    "slowness_checks.with_slowness": ["slowness", DERIVED],
    "space_checks.of_disk_size": ["disk_required_bytes disk_usable_bytes", "snapshot_merge_postponed"],
    "waiting_checks.of_unreachable": [UNREACHABLE] * 3,
    "waiting_checks.of_awaited_permit": ["has_master"],
    "waiting_checks.with_waiting_members": ["member_linked"] * 2,
}  # fmt: skip


def warnings_by_function() -> Counter[str]:
    """Count the places at which the doctor builds a finding that may be other than ok."""
    return Counter(
        f"{path.stem}.{getattr(definition, 'name', '')}"
        for path in (ROOT / "txvbcast/cli/diagnostics").glob("*.py")
        for definition in ast.parse(path.read_text()).body
        for call in ast.walk(definition)
        if isinstance(call, ast.Call) and ast.unparse(call.func) == "Finding"
        if not call.args or ast.unparse(call.args[0]) != "OK"
    )


class ConditionTests(unittest.SynchronousTestCase):
    def test_every_warning_has_a_metric_or_a_reason(self) -> None:
        listed = {name: len(items) for name, items in CONDITIONS.items()}
        self.assertEqual(dict(warnings_by_function()), listed, "add a metric or a reason to CONDITIONS")

    def test_every_named_metric_exists(self) -> None:
        items = [item for items in CONDITIONS.values() for item in items if not isinstance(item, Exempt)]
        named = {f"txvbcast_{name}" for item in items for name in item.split()}
        self.assertEqual(named - {each.name for each in METRICS}, set())

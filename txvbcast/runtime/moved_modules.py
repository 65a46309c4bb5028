"""Keep the import paths of released versions working for the modules that have moved since."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

#: The modules that have left a package, by that package and their new one.
_MOVES: Final = {
    "cli": {
        "admin_client": "exit_codes http_client local_node local_tcp local_trust",
        "deploy": "init_files init_join local_cluster unit",
        "cli.absences": "hook inactive",
        "cli.access": "accounts cert invite renew role user",
        "cli.backups": "backup backup_from_etcd backup_source etcd_accounts",
        "cli.child": "command_run",
        "cli.cluster": "force_quorum master members",
        "cli.connection": "credentials failover signer",
        "cli.diagnostics": "check_corruption doctor events status status_watch support",
        "cli.hosts": "check_config create generation host init join new_disk reload reset",
        "cli.output": "action_text status_text tables",
    },
    "core": {
        "core.absences": "absence absence_stats proxy_announcements restarts",
        "core.base": (
            "compacted_prefix context coverage effects epochs hash_chain inputs journal membership_table signals states"
        ),
        "core.disks": (
            "addresses bootstrap disk_identity divergence election_quorum known_disks member_entries newer_logs"
        ),
        "core.elections": "election failed_successors master_watch operator_requests pause_backoff pre_vote starvation",
        "core.master": "member_monitor ordering reconfiguration vote_return",
        "core.node_states": "estimator liveness standing vm_changes",
        "core.queue": "catchup fetch_sources streams transit",
        "core.replication": "check_report checksums compaction follower log_recovery witness_snapshot",
        "core.terms": "claim_backoff master_term mastership pace reads responsiveness roll_call term_state",
        "core.transactions": "admission coordinator flight_machines forward_session forwarding participant slices",
    },
    "managers": {"builtin": "external loader users"},
    "managers.external": {"builtin.external": "grace manager registration snapshot votes work"},
    "node": {
        "node.absence": "absence_records absences deferrable_changes drain",
        "node.databases": "database_monitor",
        "node.formats": "backup_format restored_log snapshot_format",
        "node.managers": "dedup manager_apply manager_snapshots manager_votes resource_managers row_checksums witness",
        "node.processes": "command_launcher command_process hooks",
        "node.snapshots": "block_checksums snapshot_merge snapshot_storage snapshot_transfer snapshotter",
    },
    "sim": {
        "sim.base": "callbacks clock cpu network outcomes recorder violations",
        "sim.checks": "action_checks history_check linearizability silent_replay verdict",
        "sim.faults": (
            "lasting_faults member_reverts noise platform_operations reverts starved_masters unhealthy_members"
        ),
        "sim.machines": "allowances client_links loop_client scarcity short_timers silent_members slices",
        "sim.reports": "cost coverage diagram formatting state_tables svg trace",
        "sim.workloads": (
            "actions aimed_faults clients compactions kv_clients kv_commands kv_subscribers lease_holders remote "
            "scenario"
        ),
    },
}

#: The modules whose own name has changed too.
_RENAMES: Final = {
    "builtin.external.backlog": "builtin.external.outbox",  # the name that "from" looks up in the moved package
    "cli.subprocesses": "cli.absences.absence_end",
    "kv.watch_backlog": "kv.watches.event_buffer",
    "kv.watch_cursor": "kv.watches.cursor",
    "kv.watch_delivery": "kv.watches.delivery",
    "kv.watch_gap": "kv.watches.gap",
    "kv.watch_subscription": "kv.watches.subscription",
    "kv.watch_turns": "kv.watches.turns",
    "managers": "builtin",
    "managers.external.backlog": "builtin.external.outbox",
    "node.apply_backlog": "node.apply.backlog",
    "node.apply_loop": "node.apply.loop",
    "node.pacer": "node.task_runner",
}

#: The current name of each moved module, by its former name.
MOVED: Final = {
    f"txvbcast.{source}.{name}": f"txvbcast.{target}.{name}"
    for source, targets in _MOVES.items()
    for target, names in targets.items()
    for name in names.split()
} | {f"txvbcast.{former}": f"txvbcast.{current}" for former, current in _RENAMES.items()}


class _Aliases:
    """An import finder and loader that resolves a former name to the moved module itself."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(MOVED[module.__name__])


_ALIASES: Final = _Aliases()


def keep_former_paths() -> None:
    """Make the names in :data:`MOVED` importable.

    The finder comes first, because Python would otherwise load a second copy of each module in a moved package.
    """
    if _ALIASES not in sys.meta_path:
        sys.meta_path.insert(0, _ALIASES)

"""The fields and timers that an idle node may keep, each with its reason. :mod:`.leaks` objects to all others.

List a field in :data:`UNTIL_NEXT_WRITES` if only a later write releases it.
"""

from typing import Final

#: The fields, and the classes with all that they reach, by the reason for which they last.
_REASONS: Final = {
    "It is the replicated data, or an index of it.": """
        Applier.missing CallRecord Chain._kept Chain.origin ClientRequests DedupTable._recent DedupTable._sessions
        EventIndex._segments EvictionOrder SessionSeqs ForwardDedupTable._recent ForwardDedupTable._sessions
        Applier._first_seqs DedupTable._untraced DedupTable.fingerprints Fingerprints
        Journal._bootstrap_seqs Journal._ordered_after Journal._runs Journal._seen Journal.marks KeyIndex
        KvStore.grants_before KvStore.held KvStore.values LimitState.written Member MembershipTable ResultBudget._ranges
        SeenFlights SortedKeys._blocks SortedKeys._existing SortedKeys._keys SortedKeys._unsorted Table.now
        Rewrites.now
    """,
    "It is on disk, or describes the snapshot there.": """
        DatabaseDumps.due_bytes DatabaseDumps._saved_changes DatabaseDumps._saved_layouts Delta
        DeltaMerger._trimmed_for Disk EarlySnapshots._saved MemoryFiles._files MemoryStore._segment_next_seq RowSample
        Admissions Admitted SnapshotChecksums.own SnapshotStorage._checksums StoredSnapshot
    """,
    "It lists the changes that the next snapshot must write.": """
        DirtyKeys DirtyPeriod KeyHistory._changed ManagerSnapshots._caught_up Snapshotter._unwritten Table._changed
        Rewrites._changed UnwrittenDelta ManagerSnapshots._kept
    """,
    "It records that the node has started, or that the cluster has a feature level.": """
        ApplyLoop._is_started DatabaseCalls.cluster_id DatabaseCheck._bootstrap DatabaseCheck._needs_read
        Databases._started Databases.listeners DedupTable._has_finality Driver._admission_seq Driver._is_admitted
        ForwardDedupTable._has_finality KeyHistory.is_brief KeyValueManager._listeners KvStore.has_kv_limits
        KvStore.has_exact_versions
        KvStore.has_safeguards LimitsPublisher._subscriptions ReplicaContext.started ReplicaContext.was
    """,
    "It says that the node has databases, or how their latest dump ended, also for each member's disk.": """
        DatabaseDumps.failures DatabaseDumps.kept DumpAttempts.problem Journal.has_databases NewDisks._disks
        DatabaseCalls.initial_rows Journal.copies_need_snapshot ReplicaContext.empty_databases _NewDisk
        RetriedDump DumpWait CheckWait
    """,
    "It says which managers still have the state with which they started.": """
        Applier.addressed DatabaseDumps.kept_states DatabaseDumps.outdated_states OwnStates._own OwnStates._unused
        ResourceManagers._unused
    """,
    "It records a difference that nobody has repaired, or a manager that this node does not run.": """
        CopyGate MemoryDoubt DoubtRecord ResourceManagers._final ResourceManagers.removed Applier.met
    """,
    "It says that a manager has group commit, or what its latest transactions have met.": """
        ResourceManagers.groups Contention.avoided Contention.contended Routing.has_peer_transactions
        SubmissionQueues.has_rival_queues
    """,
    "It says that an external manager has had a default vote.": "SubmissionQueues.has_externals",
    "A witness keeps asking for a snapshot until a member has compacted its log.": "WitnessSnapshots.is_wanted",
    "It is a setting, or belongs to the simulator.": """
        FetchServer.served_s KeyValueManager._buyers KeyValueManager.on_compacted Policy Witness._managers
        Witness.held_at_start
    """,
    "It belongs to the current term, or to the leases that clients keep alive.": """
        DeadlineQueue Deadlines FetchSources.was_master Follower.founding LeaseTerm._renewed Lessor._state
        MasterTerm.bootstrap_members MasterTerm.founding MasterTerm.opened MasterTerm.stored MastershipCore.granted
        MastershipCore.term MasterTerm.has_new_choice PendingAbsences.has_stood_in Responsiveness
    """,
    "It is the latest of its kind, such as the report of a peer, and the next one replaces it.": """
        CheckResults DatabaseMonitor._absence DiskRegistry.untrusted Divergence.conflicts Election._asked
        Election.blocked_reasons FailedSuccessors.retry_s FetchSources.avoided FetchSources.lags Follower.interrupted
        Follower.proposed ForwardSession.firsts ForwardSession.name AbsentForwards.refused_s KeyValueManager._garbage
        KnownDisks.by_id KvStore.copied Lessor._carried LinkMonitor._progress LinkMonitor._silent_polls
        LinkMonitor.heard LinkSample Liveness.heard_s Liveness.is_throttled Liveness.theirs_s Liveness.working
        LogReader._error Mandate MasterTerm.filled_s MemberReports NewerLogs.awaited_until_s NewerLogs.identities
        NewerLogs.reports NewerLogs.silent Participant.withdrawn PeerCore.kind PeerCore.source PeerCore.stalled_disk
        PeerRequests.queues PendingAbsences.resumed PendingAbsences.roll_calls PendingAbsences.vote_roll_call
        PendingReads.quickest Replica.vms ReplicaContext._unix_offset_us ReplicaContext.links
        SnapshotReceiver._has_rejected SnapshotReceiver._partial_file Snapshotter._reported SoleVoterWarning._voter
        SoleVoterWarning.table Ticker._omitted_due_s PeerCore.reported_outcome
        CorruptionCheck._hashed DatabaseChecksums.results DatabaseChecksums.tables DatabaseResults DatabaseScans._names
        FormerDisks.awaited CorruptionCheck._repeated_for AbsenceEnds._reported CorruptionCheck.on_demand
        CorruptionCheck._plain_hashed CorruptionCheck._plain_due_since_s PlainChecksums PlainResults CoreTimers._timers
        WriteComparison.reported_s
    """,
    "It is a measurement, a statistic, or a record of the past with a limit of its own.": """
        Absence AbsenceHistory.completed Absences._finished Counters EventLevels EventLog._events Health.measured
        Health.pauses NodeMetrics PastCache PauseBackoff PauseHistory._times PauseHistory._was_normal
        ProxyAnnouncements.end_requests ProxyAnnouncements.owners ReplicaContext.past_s ReplicaContext.reached
        SlownessMonitor StoreDelays VmChanges.proxied CorrelationIds
    """,
}
LASTING: Final = frozenset(name for names in _REASONS.values() for name in names.split())

#: The fields that an idle node keeps until it stores or applies further writes. The check then sends some.
UNTIL_NEXT_WRITES: Final = frozenset({"DedupTable._refused", "KeyHistory._garbage", "MemoryStore._records"})

#: The functions of the timers that run as long as the node does, or for minutes. It has at most one of each.
PERIODIC: Final = frozenset(
    """
    CorruptionCheck._on_due DatabaseMonitor._poll DiskMonitor._on_tick Lessor._poll SlownessMonitor._on_tick
    SnapshotMonitor._poll Ticker._fire CorruptionCheck._on_suspicion_due
    """.split()  # noqa: SIM905
)

#: The numbers that must be zero. All others are taken for positions or statistics.
COUNTERS: Final = frozenset(
    """
    ApplyBacklog.size_bytes FetchServer._cancelled_reads Journal._unwritten_bytes Participant.held_bytes
    PendingAborts.count MasterQueueForwards.count MasterQueueForwards.size_bytes
    SubmissionQueues.count SubmissionQueues.size_bytes Watches._waiter_count
    """.split()  # noqa: SIM905
)

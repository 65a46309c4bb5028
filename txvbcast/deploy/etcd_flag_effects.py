"""The flags of etcd 3.4 to 3.7, grouped by the effect of not carrying them over."""

from typing import Final

TLS_FLAGS: Final = ("cert-file", "key-file", "trusted-ca-file", "client-cert-auth")
#: The flags that reject some certificates of a trusted CA.
CERTIFICATE_FILTERS: Final = ("client-crl-file", "client-cert-allowed-hostname", "client-cert-allowed-cn")
#: The flags that are always carried over.
TRANSLATED: Final = (
    "experimental-watch-progress-notify-interval", "watch-progress-notify-interval", "listen-client-urls",
    "listen-client-http-urls", "advertise-client-urls", "listen-metrics-urls", "quota-backend-bytes",
    "max-request-bytes", "max-txn-ops", "tls-min-version",
)  # fmt: skip

#: The flags for bootstrap, peers, storage, logging and tuning, whose absence breaks no client.
_HARMLESS_NAMES: Final = """
    name config-file data-dir wal-dir force-new-cluster strict-reconfig-check pre-vote max-learners feature-gates
    initial-advertise-peer-urls initial-cluster initial-cluster-state initial-cluster-token initial-corrupt-check
    initial-election-tick-advance heartbeat-interval raft-read-timeout raft-write-timeout downgrade-check-time
    discovery discovery-fallback discovery-proxy discovery-srv discovery-srv-name discovery-endpoints discovery-token
    discovery-dial-timeout discovery-request-timeout discovery-keepalive-time discovery-keepalive-timeout
    discovery-insecure-transport discovery-insecure-skip-tls-verify discovery-cert discovery-key discovery-cacert
    discovery-user discovery-password listen-peer-urls peer-transport-security peer-cert-file peer-key-file
    peer-client-cert-file peer-client-key-file peer-client-cert-auth peer-trusted-ca-file peer-auto-tls peer-crl-file
    peer-cert-allowed-cn peer-cert-allowed-hostname peer-skip-client-san-verification
    auto-tls self-signed-cert-validity client-cert-file client-key-file bcrypt-cost
    snapshot-count snapshot-catchup-entries max-snapshots max-wals unsafe-no-fsync memory-mlock v2-deprecation
    backend-bbolt-freelist-type backend-batch-interval backend-batch-limit bootstrap-defrag-threshold-megabytes
    auto-compaction-mode compaction-batch-limit compaction-sleep-interval stop-grpc-service-on-defrag
    corrupt-check-time compact-hash-check-enabled compact-hash-check-time txn-mode-write-with-shared-buffer
    enable-lease-checkpoint enable-lease-checkpoint-persist socket-reuse-port socket-reuse-address
    grpc-keepalive-min-time grpc-keepalive-interval grpc-keepalive-timeout
    proxy-failure-wait proxy-refresh-interval proxy-dial-timeout proxy-write-timeout proxy-read-timeout
    debug logger log-output log-outputs log-level log-format log-package-levels enable-log-rotation
    log-rotation-config-json warning-apply-duration warning-unary-request-duration metrics enable-pprof
    distributed-tracing-address distributed-tracing-service-name distributed-tracing-instance-id
    distributed-tracing-sampling-rate unsupported-arch
"""
#: The flags for TLS are dropped only where etcd ignores them too.
_HARMLESS: Final = frozenset((*_HARMLESS_NAMES.split(), *TLS_FLAGS, *CERTIFICATE_FILTERS))

_OFF: Final = ("0", "f", "false")
_NO_RETENTION: Final = ("", "0", "0s", "0m", "0h", "0h0m0s")
_NO_V2: Final = "the v2 API is not served; move its clients and keys to v3 first"

#: For each flag that matters: its harmless values in lower case, and the consequence with its remedy.
_EFFECTS: Final[dict[str, tuple[tuple[str, ...], str]]] = {
    "election-timeout": (("1000",), "a stalled node may be replaced sooner; set heartbeat.timeout on every node"),
    "auto-compaction-retention": (
        _NO_RETENTION,
        "the key history is limited by size; set kv.history_changes and kv.history_bytes to cover that period",
    ),
    "cipher-suites": ((), "TLS 1.2 uses ECDHE with AES-GCM or ChaCha20; to forbid it, set etcd.tls_min_version"),
    "tls-max-version": (("tls1.3",), "TLS 1.3 is accepted; limit the version in the clients that need that"),
    "enable-v2": (_OFF, _NO_V2),
    "enable-v2v3": ((), _NO_V2),
    "proxy": (("off",), "the node is a full member; take over only etcd's members"),
    "enable-grpc-gateway": (("1", "t", "true"), "accepted clients can also use JSON; block /v3/ in a proxy if needed"),
    "cors": ((), "cross-origin requests are rejected; serve such pages and the API through one proxy"),
    "host-whitelist": (("*",), "the Host header is not checked; move plaintext clients to TLS"),
    "auth-token": (("simple",), "only the cluster's own tokens are valid; have clients log in with a password"),
    "auth-token-ttl": (("300",), "a login lasts an hour after its last use; to end it, change the user's password"),
    "max-concurrent-streams": ((), "a connection has up to 1000 calls; use more connections for more"),
    "enable-distributed-tracing": (_OFF, "no traces are sent; use the metrics"),
    "listen-client-urls": ((), "Unix sockets are not supported; move its clients to TCP"),
    "advertise-client-urls": ((), "member lists have one address per node; choose it with advertise.etcd"),
    "listen-metrics-urls": ((), "metrics have one plaintext address; set listen.etcd_metrics, or scrape the etcd port"),
}
_UNKNOWN: Final = ((), "txvbcast does not know it; check whether etcd's clients depend on it")


def is_known(name: str) -> bool:
    """Return whether etcd has a flag of this name."""
    name = name.removeprefix("experimental-")
    return name in _HARMLESS or name in _EFFECTS or name in TRANSLATED


def history_warning(retention: str) -> str:
    """Return a warning if this ``auto-compaction-retention`` turns compaction off, or else an empty string."""
    if retention.strip().lower() not in _NO_RETENTION:
        return ""
    return (
        "etcd did not compact automatically, but the key history is limited by kv.history_changes and "
        "kv.history_bytes; a watch that reconnects from before it is cancelled as compacted, unless it is on one "
        "existing key that had not changed, so check that clients then read their keys again, as Kubernetes does"
    )


def warning_for(dropped: str, value: str) -> str:
    """Return the warning for a dropped ``NAME`` or ``NAME=URL``, or an empty string if dropping it is harmless."""
    name = dropped.partition("=")[0].removeprefix("experimental-")
    harmless_values, effect = _EFFECTS.get(name, _UNKNOWN)
    is_harmless = name in _HARMLESS or value.strip().lower() in harmless_values
    return "" if is_harmless else f"{dropped} is not carried over: {effect}"

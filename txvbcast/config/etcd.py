"""The settings of the etcd API."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import attrs

from txvbcast.config.declaration import setting
from txvbcast.config.value_types import BOOLEAN, DURATION, FILE, WHOLE, Choice

#: The values of ``etcd.drain``.
DRAIN_MODES: Final = ("auto", "always", "never")


@attrs.frozen
class EtcdConfig:
    """Settings of the etcd API."""

    drain: str = setting(
        "drain",
        Choice(DRAIN_MODES),
        "auto",
        "Which gRPC clients are [moved to other nodes](../development/etcd-compatibility.md#announced-pauses) before "
        "an absence. `auto` moves those that can use another member.",
        reloadable=True,
    )
    drain_timeout_s: float = setting(
        "drain_timeout",
        DURATION,
        2.0,
        "Longest time for which moving clients delays the confirmation of an absence, or a shutdown.",
        reloadable=True,
    )
    progress_interval_s: float = setting(
        "progress_interval",
        DURATION,
        600.0,
        "Time between progress notifications for an idle watch that asks for them.",
        minimum=0.1,
    )
    strict_health: bool = setting(
        "strict_health",
        BOOLEAN,
        True,
        "With `false`, [`/health`](../development/etcd-compatibility.md#health-and-metrics) fails only while the node "
        "has no master or is stalled.",
    )
    connections: int = setting(
        "connections",
        WHOLE,
        16_384,
        "Maximum number of [connections](../development/etcd-compatibility.md#limits) with watches or other calls in "
        "progress. The node raises its open file limit to fit them; if it cannot, it logs how many fit.",
        minimum=1,
    )
    cert: Path | None = setting(
        "cert",
        FILE,
        None,
        "Server certificate of the [etcd port](security.md#existing-etcd-clients) only.",
        default_doc="the node's own",
        reloadable=True,
    )
    key: Path | None = setting("key", FILE, None, "The private key of `etcd.cert`.", reloadable=True)
    client_ca: Path | None = setting(
        "client_ca",
        FILE,
        None,
        "CA certificates that only the etcd port trusts. The common name of a client's certificate is its user.",
        reloadable=True,
    )
    admit_certificates: bool = setting(
        "admit_certificates",
        BOOLEAN,
        False,
        "Grant all keys and etcd's maintenance calls to every certificate of `etcd.client_ca`.",
        reloadable=True,
    )
    admit_plaintext: bool = setting(
        "admit_plaintext",
        BOOLEAN,
        False,
        "Grant all keys and etcd's maintenance calls to anyone who connects to the etcd port without TLS.",
        reloadable=True,
    )
    drain_delay_s: float = setting(
        "drain_delay",
        DURATION,
        0.0,
        "Time for which `/readyz` fails before clients are moved, so that a "
        "[load balancer](../development/etcd-compatibility.md#load-balancers) notices an absence or a shutdown first.",
        maximum=60,
        reloadable=True,
    )

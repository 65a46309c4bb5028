"""The description of a node's etcd port, from which a joining or restored host derives its own."""

from typing import Any

import msgspec


class EtcdOffer(msgspec.Struct, frozen=True):
    """The field ``etcd`` in the response to a dry run of ``POST /v1/join``, and in a backup. It has no secrets.

    :ivar had_auth: whether the etcd that the cluster replaced had authentication enabled, or None if that is unknown.
    :ivar compared: the signer's settings that decide which clients are served, as ``vbcast doctor`` compares them.
    :ivar settings: the keys of the ``etcd`` section to inherit. It is empty unless the signer has etcd's access policy.
    :ivar client_ca: the PEM certificates of ``etcd.client_ca``.
    :ivar peer_host: the host on which the signer listens for other nodes.
    :ivar advertised: the signer's etcd address in member lists.
    :ivar metrics: the signer's ``listen.etcd_metrics``.
    :ivar kept_access: in a backup, whether the cluster has had etcd's access policy, even if this node lacks it.
    """

    had_auth: bool | None = None
    compared: dict[str, str] = {}
    settings: dict[str, Any] = {}
    client_ca: str = ""
    peer_host: str = ""
    advertised: str = ""
    metrics: str = ""
    kept_access: bool = False

    @property
    def authentication(self) -> bool | None:
        """Whether the cluster's etcd clients must authenticate, or None if that is unknown."""
        return self.settings.get("authentication", self.had_auth)

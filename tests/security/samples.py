"""Sample CAs, keys and certificates for tests."""

import datetime
from typing import Final

from cryptography import x509

from txvbcast.security.ca import CertificateAuthority, new_authority, new_key
from txvbcast.security.identity import NodeIdentity, UserIdentity

CLUSTER: Final = "0123456789abcdef0123456789abcdef"
NOW: Final = datetime.datetime(2030, 2, 3, 4, 5, 6, tzinfo=datetime.UTC)
DAY: Final = datetime.timedelta(days=1)

AUTHORITY: Final = new_authority("rack", CLUSTER, NOW)
OTHER_AUTHORITY: Final = new_authority("rack", CLUSTER, NOW)
KEY: Final = new_key()
OTHER_KEY: Final = new_key()


def node(node_id: int = 3, cluster_id: str = CLUSTER, authority: CertificateAuthority = AUTHORITY) -> x509.Certificate:
    """Issue a node certificate for :data:`KEY`."""
    return authority.certify_node(
        NodeIdentity(cluster_id, node_id), KEY.public_key(), NOW, ["alpha.example.org", "192.0.2.1"]
    )


def user(name: str = "eve", cluster_id: str = CLUSTER, authority: CertificateAuthority = AUTHORITY) -> x509.Certificate:
    """Issue a user certificate for :data:`KEY`."""
    return authority.certify_user(UserIdentity(cluster_id, name), KEY.public_key(), NOW)

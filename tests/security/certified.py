"""Currently valid node and user certificates in files, laid out as ``vbcast init`` writes them."""

import datetime
from pathlib import Path

import attrs

from txvbcast.config import Config, SecurityConfig
from txvbcast.security.access import AuthContext, Open, Trust, Unauthenticated
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.security.credentials import Credentials, load
from txvbcast.security.identity import NodeIdentity

NOW = datetime.datetime.now(datetime.UTC)

#: The test user's token and password.
TOKEN = "t0ken-of-bob"
PASSWORD = "sesame: open"


def directory(path: Path, cluster_id: str, nodes: int = 1) -> CertDirectory:
    """Create a certificate directory with a CA, nodes numbered from 1, and the admin user."""
    path.mkdir(parents=True, exist_ok=True)
    certs = CertDirectory(path)
    certs.create_ca("rack", cluster_id, NOW)
    for node_id in range(1, nodes + 1):
        certs.add_node(NodeIdentity(cluster_id, node_id), NOW, ["localhost", "127.0.0.1", f"node{node_id}.example"])
    certs.add_user("admin", NOW)
    return certs


def shown(certs: CertDirectory, name: str = "node1") -> Credentials:
    """Load the credentials of a node or user."""
    return load(certs.files(name), NOW)


def certified(config: Config, certs: CertDirectory, insecure: bool = False) -> Config:
    """Return ``config`` with a ``security`` section that uses the node's certificate."""
    files = certs.files(f"node{config.node_id}")
    return attrs.evolve(config, security=SecurityConfig(files.ca, files.certificate, files.key), insecure=insecure)


def program(certs: CertDirectory, name: str | None = "admin", token: str = "") -> ClientCredentials:
    """Return client credentials for the user ``name``, or without a certificate if ``name`` is None."""
    if name is None:
        return ClientCredentials(certs.ca, token=token)
    return ClientCredentials(cert=certs.files(name).certificate, token=token)


class Users(Open):
    """A stub user database in which only bob has a token and a password."""

    def by_token(self, token: str) -> AuthContext:
        if token != TOKEN:
            raise Unauthenticated("invalid token")
        return AuthContext(Trust.NAMED, "bob")

    async def by_password(self, name: str, password: str) -> AuthContext:
        if (name, password) != ("bob", PASSWORD):
            raise Unauthenticated("the name or the password is wrong")
        return AuthContext(Trust.NAMED, "bob")

"""Nodes and users with certificates in files, as ``vbcast init`` writes them; valid now."""

from __future__ import annotations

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

#: What the tests' users have.
TOKEN = "t0ken-of-bob"
PASSWORD = "sesame: open"


def directory(path: Path, cluster_id: str, nodes: int = 1) -> CertDirectory:
    """An authority, nodes from 1 on, and the user admin."""
    path.mkdir(parents=True, exist_ok=True)
    there = CertDirectory(path)
    there.found("rack", cluster_id, NOW)
    for node_id in range(1, nodes + 1):
        there.add_node(NodeIdentity(cluster_id, node_id), NOW, ["localhost", "127.0.0.1", f"node{node_id}.example"])
    there.add_user("admin", NOW)
    return there


def shown(there: CertDirectory, name: str = "node1") -> Credentials:
    """What a node or user shows."""
    return load(there.files(name), NOW)


def certified(config: Config, there: CertDirectory, insecure: bool = False) -> Config:
    """A node with its certificate."""
    files = there.files(f"node{config.node_id}")
    return attrs.evolve(config, security=SecurityConfig(files.ca, files.certificate, files.key), insecure=insecure)


def program(there: CertDirectory, name: str | None = "admin", token: str = "") -> ClientCredentials:
    """What a program shows that is called so; None: no certificate."""
    if name is None:
        return ClientCredentials(there.ca, token=token)
    return ClientCredentials(cert=there.files(name).certificate, token=token)


class Users(Open):
    """Bob has a token and a password, and nobody else has."""

    def by_token(self, token: str) -> AuthContext:
        if token != TOKEN:
            raise Unauthenticated("nobody has this token")
        return AuthContext(Trust.NAMED, "bob")

    async def by_password(self, name: str, password: str) -> AuthContext:
        if (name, password) != ("bob", PASSWORD):
            raise Unauthenticated("the name or the password is wrong")
        return AuthContext(Trust.NAMED, "bob")

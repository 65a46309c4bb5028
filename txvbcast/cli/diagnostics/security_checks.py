"""The doctor's checks of TLS, certificates and their renewal."""

from datetime import timedelta
from pathlib import Path

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.connection.signer import certificates_in, find_signer, http_addresses
from txvbcast.cli.diagnostics.finding import OK, PROBLEM, WARNING, Finding
from txvbcast.cli.output.tables import short_duration
from txvbcast.deploy.etcd_certificates import renewed_sources
from txvbcast.security.ca import DUE_FRACTION, REPLACE_CA
from txvbcast.security.credentials import EXPIRY_WARNING
from txvbcast.security.expiry import renewal_advice
from txvbcast.wire.status import (
    EtcdPortStatus,
    NodeStatus,
    SecurityStatus,
)

#: Plaintext clients last seen longer ago than this are not reported: they may have been fixed or removed.
RECENT_MS = 3_600_000


def of_security(document: SecurityStatus | None) -> list[Finding]:
    """Check whether the node requires TLS, and whether its certificate expires soon or lacks its address."""
    if document is None:
        return []
    found = [_tls_mode(document)]
    valid_ms = document["valid_ms"]
    if valid_ms is not None and valid_ms <= EXPIRY_WARNING / timedelta(milliseconds=1):
        has_expired = valid_ms <= 0
        detail = f"{'expired' if has_expired else 'expires'} on {document['valid_until']}"
        advice = "run vbcast cert renew on the node's host; see docs/operations/certificates.md"
        if document["expiring_ca"]:
            detail, advice = f"its CA, {document['expiring_ca']}, {detail}", REPLACE_CA
        found.append(Finding(PROBLEM if has_expired else WARNING, "certificate", detail, advice))
    for problem in document["problems"]:
        found.append(
            Finding(WARNING, "certificate", problem, "the node keeps trying; see docs/operations/certificates.md")
        )
    if missing := document["missing_hosts"]:
        detail = f"lacks the address {', '.join(missing)}, so clients that check host names reject this node"
        found.append(Finding(WARNING, "certificate", detail, renewal_advice(missing)))
    return found + _etcd_port(document["etcd"])


def of_renewal(api: Api, status: NodeStatus) -> list[Finding]:
    """Check that a signer responds, if the node renews its certificate automatically.

    A cluster needs no signer, so the lack of one is a warning only once the certificate is due for renewal.
    """
    security = status["security"]
    if security is None or not security["auto_renew"]:
        return []
    signer = status["node_id"]
    others = http_addresses(member for member in status["members"] if member["node_id"] != signer)
    try:
        response = api.get("/v1/ca")
        if not response.field("signer", bool):
            signer = others[find_signer(others, certificates_in(response, "ca"))]
    except CommandError:
        detail = "no member responds as a signer, so this node's certificate cannot be renewed automatically"
        if (security["valid_ms"] or 0) > (security["lifetime_ms"] or 0) * DUE_FRACTION:
            return [Finding(OK, "renewal", "not due yet; no member responds as a signer, so use vbcast cert renew")]
        advice = (
            "start the signer, or set security.ca_key on one node; if you run vbcast cert renew yourself, set "
            "security.auto_renew: false"
        )
        return [Finding(WARNING, "renewal", detail, advice)]
    return [Finding(OK, "renewal", f"node {signer} is a signer")]


def of_imported_certificates(security: SecurityStatus | None) -> list[Finding]:
    """Check whether the certificates that a node on this machine has copied from etcd were renewed since."""
    if security is None or security["etcd"] is None or not (cert := security["etcd"]["cert"]):
        return []
    advice = "run vbcast cert import-etcd with the file of etcd's settings, and add that to the renewal job"
    return [
        Finding(WARNING, f"etcd.{name}", f"its source, {path}, has changed since it was imported", advice)
        for name, path in renewed_sources(Path(cert)).items()
    ]


def _etcd_port(port: EtcdPortStatus | None) -> list[Finding]:
    """Check whether the etcd port admits plaintext, and whether its own certificates are usable."""
    if port is None:
        return []
    found = []
    if port["admit_plaintext"]:
        detail = "accepts plaintext: anyone who can connect may read and change all keys"
        found.append(
            Finding(WARNING, "etcd port", detail, "switch its clients to TLS, then remove etcd.admit_plaintext")
        )
    if addresses := ", ".join(port["open_addresses"]):
        detail = f"anyone who can connect to {addresses} may read and change all keys"
        found.append(
            Finding(WARNING, "etcd port", detail, "add users for its clients, then set etcd.authentication: true")
        )
    for key, valid_ms in (("etcd.cert", port["valid_ms"]), ("etcd.client_ca", port["client_ca_valid_ms"])):
        if valid_ms is not None and valid_ms <= EXPIRY_WARNING / timedelta(milliseconds=1):
            detail = (
                f"expires within {timedelta(milliseconds=valid_ms).days + 1} days" if valid_ms > 0 else "has expired"
            )
            advice = "renew it with its own CA's tools, and replace the file"
            found.append(Finding(WARNING if valid_ms > 0 else PROBLEM, key, detail, advice))
    if missing := port["missing_hosts"]:
        detail = f"lacks the address {', '.join(missing)}, so clients that check host names reject it"
        found.append(Finding(WARNING, "etcd.cert", detail, "have it reissued, or set advertise.etcd"))
    return found


def _tls_mode(document: SecurityStatus) -> Finding:
    mode, plain = document["mode"], document["plain_members"]
    if mode == "tls":
        return Finding(OK, "security", "TLS-only: nodes must present a certificate")
    if mode == "plain":
        detail = "this node is insecure: anyone who can connect has full access, and nothing is encrypted"
        return Finding(WARNING, "security", detail, "enable TLS: see docs/operations/security.md")
    detail = "this node is still insecure: it has a certificate, but also accepts plaintext connections"
    if plain:
        advice = f"give these nodes certificates: {', '.join(map(str, plain))}; then remove 'insecure: true'"
        return Finding(WARNING, "security", detail, advice)
    return Finding(WARNING, "security", detail, "once every node has a certificate, remove 'insecure: true'")


def of_plaintext_clients(status: NodeStatus) -> list[Finding]:
    """Report clients that recently connected without TLS, which a TLS-only node rejects."""
    security, found = status["security"], status["plain_programs"]
    is_tls_only = security is not None and security["mode"] == "tls"
    detail = "rejected {} ago for connecting without TLS" if is_tls_only else "connected without TLS {} ago"
    advice = "configure it to use TLS with a certificate, token or password: see docs/operations/security.md"
    return [
        Finding(
            WARNING,
            f"client at {each['address']} ({each['port']})",
            detail.format(short_duration(each["since_ms"])),
            advice,
        )
        for each in found
        if each["since_ms"] <= RECENT_MS
    ]

"""Find out whether the etcd port would accept a client certificate, without having its private key.

OpenSSL verifies a client's chain as soon as it arrives, before the client proves that it has the key. In TLS 1.2 that
message is not encrypted, so it can be passed to the port's real TLS context in memory. A bare ``X509StoreContext``
would check neither the purpose nor the strength of keys and digests.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Final
from uuid import uuid4

from cryptography import x509
from OpenSSL import SSL

from txvbcast.config.etcd import AddressPolicy
from txvbcast.security.ca import new_authority, new_key
from txvbcast.security.contexts import PortTLS
from txvbcast.security.credentials import CredentialFiles, Credentials
from txvbcast.security.etcd_credentials import EtcdCredentials
from txvbcast.security.expiry import now
from txvbcast.security.identity import NodeIdentity
from txvbcast.security.tls_errors import CertificateRefused, explain

#: The start of a handshake record, its size limit, and the type of the Certificate message (RFC 5246).
_HANDSHAKE_RECORD: Final = b"\x16\x03\x03"
_RECORD_BYTES_MAX: Final = 1 << 14
_CERTIFICATE_MESSAGE: Final = b"\x0b"


class TrialPort:
    """The etcd port of a temporary cluster that trusts ``authorities`` as its ``etcd.client_ca``."""

    def __init__(self, authorities: Sequence[x509.Certificate], policy: AddressPolicy) -> None:
        node, key = NodeIdentity(uuid4().hex, 1), new_key()
        ca = new_authority(node.cluster_id, node.cluster_id, now())
        chain = (ca.certify_node(node, key.public_key(), now()),)
        own = Credentials(CredentialFiles(Path(), Path(), Path()), node, chain, key, (ca.certificate,))
        self._tls = PortTLS(own, tls12=True)
        self._tls.use(own, EtcdCredentials(client_authorities=tuple(authorities)), policy)

    def refusal(self, chain: Sequence[bytes]) -> CertificateRefused | None:
        """Return the error with which the port refuses a client that presents these DER certificates, if it does."""
        server = self._tls.serverConnectionForTLS(None)
        server.set_accept_state()
        server.bio_write(_client_hello() + _certificate_records(chain))
        try:
            with suppress(SSL.WantReadError):  # the port waits for the proof of the key
                server.do_handshake()
            transport = SimpleNamespace(getHandle=lambda: server, getPeerCertificate=server.get_peer_certificate)
            self._tls.chain_of(transport)
        except CertificateRefused as error:
            return error
        except SSL.Error as error:
            return CertificateRefused(explain(error))
        return None


def _client_hello() -> bytes:
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_max_proto_version(SSL.TLS1_2_VERSION)
    client = SSL.Connection(context, None)
    client.set_connect_state()
    with suppress(SSL.WantReadError):
        client.do_handshake()
    return client.bio_read(_RECORD_BYTES_MAX)


def _certificate_records(chain: Sequence[bytes]) -> bytes:
    message = _CERTIFICATE_MESSAGE + _with_length(_with_length(b"".join(map(_with_length, chain))))
    chunks = (message[begin : begin + _RECORD_BYTES_MAX] for begin in range(0, len(message), _RECORD_BYTES_MAX))
    return b"".join(_HANDSHAKE_RECORD + _with_length(chunk, 2) for chunk in chunks)


def _with_length(data: bytes, length_bytes: int = 3) -> bytes:
    return len(data).to_bytes(length_bytes, "big") + data

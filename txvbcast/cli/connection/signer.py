"""Find and contact the signer, the node that holds the CA key."""

import http.client
import ssl
from collections.abc import Iterable, Sequence
from typing import Final

from cryptography import x509

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.config.addresses import parse_address
from txvbcast.runtime.http_connections import NodeHttpsConnection
from txvbcast.security.client_credentials import check_server, client_context
from txvbcast.security.files import decode_certificates
from txvbcast.security.tls_errors import explain
from txvbcast.wire.status import MemberStatus

#: Time that each member gets to report whether it is a signer.
PROBE_S: Final = 2.0

#: Maximum size of a response from a server that is not verified yet.
_UNVERIFIED_BYTES_MAX: Final = 1 << 20

_IS_IT_RUNNING: Final = "; is its node running?"


class AnonymousApi(Api):
    """A client without credentials that always uses TLS.

    :param address: the node's HTTP address.
    :param authorities: the CAs of which one must have issued the node's certificate.
    """

    def __init__(self, address: str, authorities: Sequence[x509.Certificate]) -> None:
        super().__init__(f"https://{address}")
        self._node = address
        self._context = client_context(authorities)

    def connect(self, timeout_s: float) -> http.client.HTTPConnection:
        """Open a new connection, and verify that the server is a node.

        :raises CommandError: if the connection or the verification fails.
        """
        connection = _connection(self._node, timeout_s, self._context)
        try:
            connection.connect()
            check_server(connection.sock, None)
        except OSError as error:
            connection.close()
            raise _unreachable(self._node, error) from error
        return connection


def unverified_authorities(address: str, timeout_s: float) -> Sequence[x509.Certificate]:
    """Return the CA certificates that the server at ``address`` claims to have, or none if it is not a TLS node.

    The server is not verified, so the caller must compare the result with a fingerprint.

    :raises CommandError: if the server is unreachable.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    connection = _connection(address, timeout_s, context)
    try:
        connection.request("GET", "/v1/ca")
        content = connection.getresponse().read(_UNVERIFIED_BYTES_MAX)
        return certificates_in(ApiResponse(address, {}, content, changes=False), "ca")
    except ssl.SSLError, http.client.HTTPException, CommandError:
        return ()
    except OSError as error:
        raise _unreachable(address, error) from error
    finally:
        connection.close()


def certificates_in(response: ApiResponse, name: str) -> tuple[x509.Certificate, ...]:
    """Return the PEM certificates in a field of a response.

    :raises CommandError: if the field holds none.
    """
    try:
        return decode_certificates(response.field(name, str).encode())
    except ValueError as error:
        raise response.not_understood(f"the response field {name!r} {error}") from error


def http_addresses(members: Iterable[MemberStatus]) -> dict[str, int]:
    """Map each member's HTTP address to its node id. Members without that address are omitted."""
    return {member["http"]: member["node_id"] for member in members if member["http"]}


def find_signer(addresses: Iterable[str], authorities: Sequence[x509.Certificate]) -> str:
    """Return the first of the members' HTTP addresses at which a signer responds.

    :raises CommandError: if there is none.
    """
    reasons = []
    for address in dict.fromkeys(addresses):
        try:
            if AnonymousApi(address, authorities).get("/v1/ca", wait_s=PROBE_S).field("signer", bool):
                return address
            reasons.append(f"{address} is not a signer")
        except CommandError as failed:
            reasons.append(failed.message.removesuffix(_IS_IT_RUNNING))
    raise CommandError(
        "no-signer",
        f"no signer responds ({'; '.join(reasons) or 'no address is known'}); start the node that has security.ca_key, "
        "or give another node the CA key: see 'The signer' in docs/operations/certificates.md",
        code=ExitCode.UNREACHABLE,
    )


def _connection(address: str, timeout_s: float, context: ssl.SSLContext) -> http.client.HTTPSConnection:
    node = parse_address(address)
    return NodeHttpsConnection(node.host, node.port, timeout=timeout_s, context=context)


def _unreachable(address: str, error: OSError) -> CommandError:
    reason = explain(error) if isinstance(error, ssl.SSLError) else error.strerror or str(error)
    return CommandError("unreachable", f"cannot reach the signer at {address}: {reason}{_IS_IT_RUNNING}")

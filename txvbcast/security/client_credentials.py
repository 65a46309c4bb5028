"""What a program needs to speak TLS with the nodes of a cluster, whichever of Python's ways to do so it uses."""

from __future__ import annotations

import datetime
import os
import ssl
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from OpenSSL import SSL, crypto

from txvbcast.errors import ConfigError
from txvbcast.security.credentials import CredentialFiles, Credentials, load, read_authorities
from txvbcast.security.tls_errors import check_peer

if TYPE_CHECKING:
    from txvbcast.security.contexts import ClientTLS

#: The longest token that is sent: what says who a client is has to fit into its first message.
TOKEN_CHARS_MAX = 1024


class _Reading:
    """What the files had at one time, and what connections from then on are made with.

    :param own: what the program shows, if it has a certificate.
    """

    def __init__(self, authorities: Sequence[x509.Certificate], own: Credentials | None) -> None:
        self.own = own
        self.cluster_id = None if own is None else own.principal.cluster_id
        self._authorities = authorities

    @cached_property
    def context(self) -> ssl.SSLContext:
        """For the standard library."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_verify_locations(cadata=b"".join(each.public_bytes(Encoding.DER) for each in self._authorities))
        if self.own is not None:
            context.load_cert_chain(self.own.files.certificate, self.own.files.key)
        return context

    @cached_property
    def creator(self) -> ClientTLS:
        """For Twisted."""
        from txvbcast.security.contexts import ClientTLS  # Twisted's: a program without it does not wait for that

        return ClientTLS(self._authorities, self.cluster_id, self.own)


class ClientCredentials:
    """Whom a program believes, and what it shows of itself.

    A node is believed if an authority in ``ca`` says that it is one; by which name it is reached does not matter.
    Files that have changed are read again for the next connection, so that a program may outlive its certificate and
    its cluster's authority.

    :param ca: the file with the certificates of the cluster's authorities.  By default ``ca.pem`` beside ``cert``.
    :param cert: the file with the program's own certificate, if it has one.
    :param key: that of its key.  By default the one beside ``cert`` that is called as ``vbcast`` calls it:
        ``admin-key.pem`` for ``admin.pem``.
    :param token: says who the program is in the place of a certificate.
    :raises ConfigError: a file cannot be used, or one is missing: which one, why, and what to do.
    :raises TypeError: an argument has another type.
    """

    def __init__(
        self,
        ca: str | os.PathLike[str] | None = None,
        cert: str | os.PathLike[str] | None = None,
        key: str | os.PathLike[str] | None = None,
        token: str = "",
    ) -> None:
        own = None if cert is None else Path(cert)
        if own is None and (ca is None or key is not None):
            missing = "ca: the file with the cluster's authority" if ca is None else "cert: the file that goes with key"
            raise ConfigError(f"TLS needs {missing}")
        if not isinstance(token, str):
            raise TypeError(f"token must be text, got {type(token).__name__}")
        if len(token) > TOKEN_CHARS_MAX or not token.isascii() or not token.isprintable() or " " in token:
            raise ConfigError(f"a token has at most {TOKEN_CHARS_MAX} letters, digits and signs, and no blanks")
        self.token = token
        if own is None:
            assert ca is not None
            self._ca, self._files = Path(ca), None
        else:
            self._ca = own.with_name("ca.pem") if ca is None else Path(ca)
            self._files = CredentialFiles(
                self._ca, own, own.with_name(f"{own.stem}-key.pem") if key is None else Path(key)
            )
        self._stamps = self._look()
        self._reading = self._read()

    def __repr__(self) -> str:
        own = self._reading.own
        return f"<credentials of {own.principal if own else 'nobody'}{', with a token' if self.token else ''}>"

    @property
    def names_somebody(self) -> bool:
        """Whether they say who the program is, and not only whom it believes."""
        return self._files is not None or bool(self.token)

    @property
    def context(self) -> ssl.SSLContext:
        """For the standard library, and so for asyncio; for one connection.  Have :meth:`check` look at that."""
        return self._latest().context

    @property
    def creator(self) -> ClientTLS:
        """For Twisted, which looks at each connection by itself; for one connection."""
        return self._latest().creator

    def check(self, connection: ssl.SSLObject | ssl.SSLSocket) -> None:
        """Whether a node is at the other end of a connection whose handshake is done.

        :raises ssl.SSLError: it is not, or not one of the cluster that the program's own certificate is for.
        """
        shown = connection.getpeercert(binary_form=True) or b""
        try:
            check_peer(crypto.load_certificate(crypto.FILETYPE_ASN1, shown), self._reading.cluster_id, nodes_only=True)
        except SSL.Error as error:
            raise ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, str(error)) from error

    def _latest(self) -> _Reading:
        """What the files have now; while they cannot be used, since only some are copied yet, what they had."""
        stamps = self._look()
        if stamps != self._stamps:
            with suppress(ConfigError):
                self._reading = self._read()
                self._stamps = stamps
        return self._reading

    def _read(self) -> _Reading:
        if self._files is None:
            return _Reading(read_authorities(self._ca), None)
        own = load(self._files, datetime.datetime.now(datetime.UTC))
        return _Reading(own.authorities, own)

    def _look(self) -> list[tuple[int, int, int] | None]:
        """What is different once a file has changed."""
        files = self._files
        return [_stamp(path) for path in ((self._ca,) if files is None else (files.ca, files.certificate, files.key))]


def _stamp(path: Path) -> tuple[int, int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns

"""An HTTPS client for a platform's management API, and the files that configure it.

Errors never quote a response, because a server or proxy may repeat the credential in it.
"""

import os
import re
import ssl
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import attrs
import msgspec
from OpenSSL import crypto
from twisted.web.client import RequestTransmissionFailed, ResponseFailed

from txvbcast.adapters.cloud_metadata import MetadataClient, MetadataResponse
from txvbcast.adapters.management_tls import ManagementTls
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.polling import PlatformUnreachable
from txvbcast.security.tls_errors import CertificateRefused

#: The time limit for a request. It must exceed the 3 s for which Proxmox VE delays a rejection, or a wrong token would
#: look like a silent platform. A silent platform delays a watcher's start by this much.
DEFAULT_TIMEOUT: Final = "5s"
_SECRET_BYTES_MAX: Final = 16 << 10
_CA_BYTES_MAX: Final = 4 << 20
#: The CA bundles of Debian, Red Hat and SUSE.
_SYSTEM_BUNDLES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
)
_PEM_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")
_ALL_STATUSES: Final = range(1000)
_REMEDIES: Final = {
    401: "; check that the credential is correct and has not expired",
    403: "; allow the credential to read this VM",
    404: "; check that the VM exists and is running",
}


class NotFound(PlatformUnreachable):
    """The management API does not have the requested object."""


class SetupError(PlatformUnreachable):
    """A failure that lasts until the administrator corrects a file, a credential or a permission."""


class UnknownVm(NotFound, SetupError):
    """A platform that also lists stopped VMs does not list this one."""


_ERRORS: Final = {401: SetupError, 403: SetupError, 404: NotFound}


@attrs.frozen
class ApiSettings:
    """The address of a management API, and the files with its credential and its trusted CAs.

    :ivar ca_file: None selects the system's CAs.
    """

    url: str
    secret_file: Path
    ca_file: Path | None
    timeout_s: float

    @classmethod
    def parse(cls, given: AdapterOptions, secret_option: str) -> ApiSettings:
        """Read the options ``url``, ``ca_file``, ``timeout`` and the one that names the credential's file.

        :raises ValueError: an option is invalid. A value that may be a misplaced credential is not quoted.
        """
        url = given.text("url")
        if "@" in url:
            raise ValueError(f"url: must not contain a credential; use {secret_option}")
        if not url.startswith("https://"):
            raise ValueError(f"url: expected a URL that starts with https://, got {url!r}")
        url = given.url("url", url, example="https://platform.example:8443").rstrip("/")
        secret_file = _absolute(secret_option, given.text(secret_option))
        ca_file = given.text_or_none("ca_file")
        timeout_s = given.duration_s("timeout", DEFAULT_TIMEOUT)
        return cls(url, secret_file, _absolute("ca_file", ca_file) if ca_file else None, timeout_s)


def _absolute(option: str, path: str) -> Path:
    if not path.startswith("/") or not path.isprintable():
        raise ValueError(f"{option}: expected the absolute path of a file")
    return Path(path)


@attrs.frozen
class ApiFiles:
    """The contents of the files that :class:`ApiSettings` names."""

    secret: str = attrs.field(repr=False)
    tls: ManagementTls

    @classmethod
    def read(cls, settings: ApiSettings) -> ApiFiles:
        """Read the files. This waits for the disk, so call it in a thread.

        :raises SetupError: a file is unreadable or invalid.
        """
        secret = read_secret(settings.secret_file)
        # OpenSSL would search the system's CA directory during each handshake, in the reactor thread.
        ca_file = settings.ca_file or _system_bundle()
        if ca_file is None:
            raise SetupError("this system has no CA bundle; specify a CA file")
        return cls(secret, ManagementTls(urlsplit(settings.url).hostname or "", _read_authorities(Path(ca_file))))


def read_secret(path: Path) -> str:
    """Read a token or password. This waits for the disk, so call it in a thread.

    :raises SetupError: the file is unreadable or invalid.
    """
    lines = _read(path, _SECRET_BYTES_MAX).splitlines()
    secret = b"\n".join(line for line in lines if line.strip()).decode(errors="surrogateescape")
    if not secret or not secret.isprintable():
        raise SetupError(f"{path} must contain the credential as one line of text")
    return secret


def _system_bundle() -> str | None:
    """Return the CA file in ``$SSL_CERT_FILE``, or else the distribution's, or else Python's.

    A portable build of Python has a bundle of its own, which lacks the administrator's additions and removals.
    """
    default = ssl.get_default_verify_paths()
    if default.openssl_cafile_env in os.environ:
        return default.cafile
    return next(filter(os.path.isfile, _SYSTEM_BUNDLES), default.cafile)


def _read_authorities(path: Path) -> list[crypto.X509]:
    # OpenSSL parses them, because cryptography deprecates the serial number 0, which some public roots have.
    problem = f"{path} must contain CA certificates in PEM format"
    pems = _PEM_CERTIFICATE.findall(_read(path, _CA_BYTES_MAX))
    try:
        authorities = [crypto.load_certificate(crypto.FILETYPE_PEM, pem) for pem in pems]
    except crypto.Error as error:
        raise SetupError(problem) from error
    if not authorities:
        raise SetupError(problem)
    return authorities


def _read(path: Path, bytes_max: int) -> bytes:
    try:
        with path.open("rb") as file:
            content = file.read(bytes_max + 1)
    except OSError as error:
        raise SetupError(f"cannot read {path}: {error.strerror}") from error
    if len(content) > bytes_max:
        raise SetupError(f"{path} is larger than {bytes_max} bytes; check that it is the right file")
    return content


def _is_untrusted(error: BaseException | None) -> bool:
    """Return whether a connection failed because the server's certificate is not valid for it."""
    if isinstance(error, (ResponseFailed, RequestTransmissionFailed)):
        return any(_is_untrusted(each.value) for each in error.reasons)
    return isinstance(error, CertificateRefused)


class ManagementApi:
    """A client that verifies the server's certificate and limits the size and duration of each response.

    Its methods raise :class:`PlatformUnreachable` for every failure.

    :ivar secret: the token or password.
    """

    def __init__(self, reactor: Any, settings: ApiSettings, files: ApiFiles) -> None:
        self.secret = files.secret
        hint = "check the URL and the CA file"
        self._client = MetadataClient(reactor, settings.url, settings.timeout_s, hint=hint, tls=files.tls)

    async def request(
        self,
        path: str,
        headers: Mapping[str, str],
        query: Mapping[str, str] | None = None,
        body: bytes | None = None,
        also: Collection[int] = (),
    ) -> MetadataResponse:
        """Send a GET request, or a POST request if there is a ``body``.

        :param also: statuses other than 200 that the caller handles itself.
        """
        method = "GET" if body is None else "POST"
        try:
            response = await self._client.request(method, path, headers, query, body=body, also=_ALL_STATUSES)
        except PlatformUnreachable as error:
            if _is_untrusted(error.__cause__):
                raise SetupError(str(error)) from error
            raise
        except ValueError as error:  # Twisted connects only to names that IDNA allows
            remedy = "use an IP address, or a name of letters, digits and hyphens"
            raise SetupError(f"cannot connect to {self._client.endpoint}: {error}; {remedy}") from error
        if response.status != 200 and response.status not in also:
            problem = f"{response.request_line} returned status {response.status}{_REMEDIES.get(response.status, '')}"
            raise _ERRORS.get(response.status, PlatformUnreachable)(problem, response.status_error().retry_after_s)
        return response

    async def get_json[Document](self, path: str, schema: type[Document], authorization: str, **query: str) -> Document:
        """Fetch a JSON document of the type ``schema``, with the given ``Authorization`` header."""
        response = await self.request(path, {"Authorization": authorization, "Accept": "application/json"}, query)
        try:
            return msgspec.json.decode(response.body, type=schema, strict=False)
        except (ValueError, RecursionError) as error:  # msgspec's own errors are ValueErrors
            raise PlatformUnreachable(f"{response.request_line} returned an invalid response: {error}") from error

"""Translate the flags of an etcd member to the settings of the node that replaces it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import attrs

from txvbcast.config import Address, Config, EtcdConfig, KvConfig, LimitsConfig
from txvbcast.config.addresses import is_wildcard, parse_address
from txvbcast.config.names import short_repr
from txvbcast.config.settings import FLIGHT_BYTES_MAX
from txvbcast.config.units import DURATION_S_MAX, SIZE_BYTES_MAX, format_duration, format_size
from txvbcast.deploy.etcd_certificates import COPIES, EtcdCertificates
from txvbcast.deploy.etcd_flags import EtcdFlags, read_flags
from txvbcast.deploy.init_files import ClusterSpec, EtcdPortSpec
from txvbcast.errors import ConfigError

#: etcd's defaults, and its shortest progress interval.
_CLIENT_URL: Final = "http://localhost:2379"
_PEER_URL: Final = "http://localhost:2380"
_QUOTA_BYTES: Final = 2 << 30
_PROGRESS_S: Final = 600.0
_PROGRESS_S_MIN: Final = 0.1

#: The margin of ``limits.payload`` over ``max-request-bytes``, for the different encoding. The defaults have the same.
_MARGIN_BYTES: Final = 512 << 10

#: The two names of the progress interval, the one that takes precedence first.
_PROGRESS_FLAGS: Final = ("experimental-watch-progress-notify-interval", "watch-progress-notify-interval")
_CLIENT_FLAGS: Final = ("listen-client-urls", "listen-client-http-urls")
_TLS_FLAGS: Final = ("cert-file", "key-file", "trusted-ca-file", "client-cert-auth")
_TRANSLATED: Final = (
    *_PROGRESS_FLAGS, *_CLIENT_FLAGS,
    "advertise-client-urls", "listen-metrics-urls", "quota-backend-bytes", "max-request-bytes",
)  # fmt: skip

#: The units of Go's durations, in seconds.
_UNITS_S: Final = {"ns": 1e-9, "us": 1e-6, "\u00b5s": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
_DURATION_PART: Final = re.compile(rf"([0-9]{{1,20}}(?:\.[0-9]*)?|\.[0-9]+)({'|'.join(_UNITS_S)})")


@attrs.frozen
class _Url:
    """A URL from etcd's settings. A Unix socket has no address."""

    text: str
    is_tls: bool
    address: Address | None


@attrs.frozen
class Takeover:
    """The settings with which a node serves the clients of an etcd member.

    :ivar file: the file that the user named.
    :ivar etcd_ports: the ports that are in use while etcd runs.
    :ivar dropped: the flags, or parts of flags, that are not carried over.
    :ivar warnings: the clients that will not work as they did with etcd.
    """

    file: Path
    port: EtcdPortSpec
    certificates: EtcdCertificates | None
    quota_bytes: int
    payload_bytes: int
    etcd_ports: frozenset[int]
    dropped: tuple[str, ...]
    warnings: tuple[str, ...]

    @classmethod
    def read(cls, file: Path, admit_certificates: bool = False, admit_plaintext: bool = False) -> Takeover:
        """Read an etcd member's settings and certificates.

        :raises ConfigError: if a file is unusable, or a node with these settings would be more open than etcd.
        """
        flags = read_flags(file)
        clients = _urls(flags, _CLIENT_FLAGS[0], _CLIENT_URL) + _urls(flags, _CLIENT_FLAGS[1])
        listen = tuple(dict.fromkeys(url.address for url in clients if url.address))
        if not listen:
            raise flags.error(_CLIENT_FLAGS[0], "has no TCP address, and Unix sockets are not supported")
        tls, plain = ([url.text for url in clients if url.address and url.is_tls is each] for each in (True, False))
        certificates = EtcdCertificates.read(flags) if tls else None
        has_ca = certificates is not None and bool(certificates.authorities)
        if admit_certificates and not has_ca:
            raise ConfigError(f"{flags.file}: has no https address with a trusted-ca-file; omit --admit-certificates")
        has_cert_auth = certificates is not None and flags.is_on("client-cert-auth")
        if admit_plaintext and (has_ca or has_cert_auth):
            raise ConfigError(
                f"{flags.file}: etcd requires a certificate at {tls[0]}, which --admit-plaintext would open to "
                "everyone; omit the option, and move any plaintext clients to TLS"
            )
        if admit_plaintext and not plain:
            raise ConfigError(f"{flags.file}: has no http address; omit --admit-plaintext")
        if has_ca and not has_cert_auth and not admit_certificates:
            raise flags.error(
                "client-cert-auth",
                "is off, so etcd's users need their passwords, but the node accepts a certificate with the user's name "
                "instead; to accept that, turn it on in a copy of the file, or add --admit-certificates if etcd ran "
                "without 'auth enable'",
            )

        advertised, metrics = _urls(flags, "advertise-client-urls"), _urls(flags, "listen-metrics-urls")
        advertise = next((url for url in advertised if url.address and not is_wildcard(url.address.host)), None)
        metric = next((url for url in metrics if url.address and not url.is_tls), None)
        dropped = [name for name in flags.values if name not in _TRANSLATED + (_TLS_FLAGS if certificates else ())]
        dropped += [f"listen-client-urls={url.text}" for url in clients if url.address is None]
        dropped += [f"advertise-client-urls={url.text}" for url in advertised if url != advertise]
        dropped += [f"listen-metrics-urls={url.text}" for url in metrics if url != metric]

        copies = {name: COPIES[name] for name in (certificates.sources if certificates else ())}
        settings = EtcdConfig(
            progress_interval_s=_progress_interval_s(flags),
            cert=copies.get("cert"),
            key=copies.get("key"),
            client_ca=copies.get("client_ca"),
            admit_certificates=admit_certificates,
            admit_plaintext=admit_plaintext,
        )
        warnings = list(_client_warnings(settings, tls, plain))
        warnings += [
            f"listen.etcd: {each} is IPv4 only, unlike in etcd; for IPv6 clients, change it to [::]:{each.port}"
            for each in listen
            if each.host == "0.0.0.0"
        ]
        request_bytes = _size(flags, "max-request-bytes")
        if request_bytes > FLIGHT_BYTES_MAX:
            warnings.append(f"writes of more than {format_size(FLIGHT_BYTES_MAX)} are rejected, which etcd accepted")
        held = (*clients, *metrics, *_urls(flags, "listen-peer-urls", _PEER_URL))
        return cls(
            file.absolute(),
            EtcdPortSpec(
                listen, advertise.address if advertise else None, metric.address if metric else None, settings
            ),
            certificates,
            max(0, _size(flags, "quota-backend-bytes") or _QUOTA_BYTES),  # a negative quota disables it
            min(max(request_bytes + _MARGIN_BYTES, LimitsConfig().payload), FLIGHT_BYTES_MAX),
            frozenset(url.address.port for url in held if url.address),
            tuple(sorted(dropped)),
            tuple(warnings),
        )

    def with_limits(self, cluster: ClusterSpec) -> ClusterSpec:
        """Return a new cluster with etcd's quota and request size."""
        limits = LimitsConfig(payload=self.payload_bytes, flight_bytes=self.payload_bytes)
        return attrs.evolve(cluster, kv=KvConfig(quota_bytes=self.quota_bytes), limits=limits)

    def within(self, config: Config) -> Takeover:
        """Return the takeover of a node that has joined a cluster, whose limits apply instead of this etcd's."""
        quota, payload = config.kv.quota_bytes, config.protocol.limits.payload
        warnings = tuple(
            f"{key} is the cluster's {format_size(found)} instead of this etcd's {format_size(wanted)}"
            for key, found, wanted in (
                ("kv.quota", quota, self.quota_bytes),
                ("limits.payload", payload, self.payload_bytes),
            )
            if found != wanted
        )
        return attrs.evolve(self, quota_bytes=quota, payload_bytes=payload, warnings=self.warnings + warnings)

    def settings(self) -> dict[str, str]:
        """Return the node's settings as text, by YAML key."""
        port, sources = self.port, self.certificates.sources if self.certificates else {}
        settings = {
            "listen.etcd": ", ".join(map(str, port.listen)),
            "listen.etcd_metrics": port.metrics,
            "advertise.etcd": port.advertise,
            **{f"etcd.{name}": f"a copy of {path}" for name, path in sources.items()},
            "etcd.admit_certificates": port.settings.admit_certificates and "true",
            "etcd.admit_plaintext": port.settings.admit_plaintext and "true",
            "etcd.progress_interval": format_duration(port.settings.progress_interval_s),
            "kv.quota": format_size(self.quota_bytes),
            "limits.payload": format_size(self.payload_bytes),
        }
        return {key: str(value) for key, value in settings.items() if value}


def _client_warnings(settings: EtcdConfig, tls: list[str], plain: list[str]) -> Iterator[str]:
    if plain and not settings.admit_plaintext:
        advice = "move them to TLS" if settings.client_ca else "--admit-plaintext (etcd.admit_plaintext) admits them"
        yield f"the plaintext clients of {', '.join(plain)} are rejected; {advice}"
    if tls and settings.cert is None:
        yield "etcd had no cert-file, so TLS clients get the node's certificate, and need the new cluster's ca.pem"
    if tls and settings.client_ca is None:
        yield "etcd had no trusted-ca-file, so TLS clients need a password, or a certificate of the new cluster"
    if settings.client_ca and not settings.admit_certificates:
        yield (
            "a certificate alone works only if a user has its common name, and a password works without a certificate; "
            "if etcd ran without 'auth enable', --admit-certificates (etcd.admit_certificates) admits all certificates"
        )


def _urls(flags: EtcdFlags, name: str, default: str = "") -> list[_Url]:
    urls = []
    for text in filter(None, map(str.strip, flags.text(name, default).split(","))):
        scheme, _, rest = text.partition(":")
        try:
            if scheme.lower() in ("unix", "unixs"):
                urls.append(_Url(text, False, None))
            elif scheme.lower() in ("http", "https") and rest.startswith("//"):
                host_port = f"0.0.0.0{rest[2:]}" if rest.startswith("//:") else rest[2:]
                urls.append(_Url(text, scheme.lower() == "https", parse_address(host_port)))
            else:
                raise ValueError("expected http://HOST:PORT or https://HOST:PORT")
        except ValueError as error:
            raise flags.error(name, f"{short_repr(text)} is not a valid URL: {error}") from error
    return urls


def _size(flags: EtcdFlags, name: str) -> int:
    text = flags.text(name, "0")
    try:
        return min(int(text, 0), SIZE_BYTES_MAX)
    except ValueError:
        raise flags.error(name, f"expected a whole number of bytes, got {short_repr(text)}") from None


def _progress_interval_s(flags: EtcdFlags) -> float:
    name = next((each for each in _PROGRESS_FLAGS if each in flags.values), _PROGRESS_FLAGS[0])
    text = flags.text(name, "0")
    if text != "0" and _DURATION_PART.sub("", text):
        raise flags.error(name, f"expected a duration such as 5s or 10m, got {short_repr(text)}")
    interval_s = sum(float(number) * _UNITS_S[unit] for number, unit in _DURATION_PART.findall(text))
    return min(max(round(interval_s, 3), _PROGRESS_S_MIN), DURATION_S_MAX) if interval_s else _PROGRESS_S

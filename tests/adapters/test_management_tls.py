"""The certificates and host names that the adapters for management APIs accept, as nodes and watchers run them."""

from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from twisted.internet import reactor

from tests.adapters.fake_proxmox import TOKEN, FakeProxmox
from tests.adapters.management import HttpsServer, ManagementCase
from tests.security.etcd_ca import addresses
from tests.security.samples import DAY
from txvbcast.security.ca import new_key
from txvbcast.security.expiry import now
from txvbcast.security.files import write_certificates, write_key

CA = x509.BasicConstraints(ca=True, path_length=None)
EMAIL = x509.SubjectAlternativeName([x509.RFC822Name("admin@example.test")])


def names(*hosts: str) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName([x509.DNSName(host) for host in hosts])


def issue(name: str, issuer: Any, *extensions: x509.ExtensionType, days: int = 1) -> tuple[x509.Certificate, Any]:
    """Return a certificate and its key. ``issuer`` is such a pair, or None for a self-signed certificate."""
    key, subject = new_key(), x509.Name.from_rfc4514_string(f"CN={name}")
    signer, signer_key = (issuer[0].subject, issuer[1]) if issuer else (subject, key)
    builder = x509.CertificateBuilder(
        signer, subject, key.public_key(), x509.random_serial_number(), now() - 2 * DAY, now() + days * DAY
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(signer_key, SHA256()), key


class LoopbackResolver:
    """A resolver for which every name is this machine's."""

    def __init__(self, real: Any) -> None:
        self.real = real

    def resolveHostName(self, receiver: Any, _name: str, *args: Any, **kwargs: Any) -> Any:
        return self.real.resolveHostName(receiver, "127.0.0.1", *args, **kwargs)


class CertificateTests(ManagementCase):
    plugin = "proxmox"

    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(reactor.installNameResolver, reactor.nameResolver)
        reactor.installNameResolver(LoopbackResolver(reactor.nameResolver))
        self.secret_file.write_text(TOKEN)
        self.root = issue("company", None, CA)
        self.ca = issue("platform", self.root, CA)

    async def problem_with(self, host: str, server: Any, trusted: Any = None) -> str:
        """Return the set-up problem with a server at ``host``. Check that only a trusted one receives the token."""
        files = self.certs.files("node1")
        for path in (files.certificate, files.key, self.certs.ca):
            path.unlink()
        write_certificates(files.certificate, [server[0], self.ca[0]])
        write_key(files.key, server[1])
        write_certificates(self.certs.ca, [(trusted or self.root)[0]])
        https = HttpsServer(self, self.certs, FakeProxmox().respond)
        problem = await self.make(url=f"https://{host}:{https.server_port}", vm=103).setup_problem()
        self.assertEqual(len(https.paths), 0 if problem else 1, problem)
        return problem

    async def test_any_certificate_of_the_chain_can_be_the_trusted_one(self) -> None:
        server = issue("pve1", self.ca, addresses("127.0.0.1"))
        for trusted in (self.root, self.ca, server):
            self.assertEqual(await self.problem_with("127.0.0.1", server, trusted), "")

    async def test_other_ca_of_the_same_root_is_not_trusted(self) -> None:
        server, other = issue("pve1", self.ca, addresses("127.0.0.1")), issue("other", self.root, CA)
        self.assertIn("not issued by a trusted CA", await self.problem_with("127.0.0.1", server, other))

    async def test_expired_certificate_is_rejected(self) -> None:
        server = issue("pve1", self.ca, addresses("127.0.0.1"), days=-1)
        self.assertIn("has expired", await self.problem_with("127.0.0.1", server))

    async def test_certificate_for_the_host_is_accepted(self) -> None:
        for host, *extensions in (
            ("pve1.example.test.", names("pve1.example.test")),
            ("pve1.example.test.", names("pve1.example.test.")),
            ("Pve1.example.test", names("other.test", "PVE1.example.test")),
            ("pve1.example.test", names("*.example.test")),
            ("pve1.example.test", names("*.test", "192.0.2.1", "pve1.example.test")),
            ("127.0.0.1", names("127.0.0.1")),
            ("common.test",),
            ("common.test", EMAIL),
        ):
            self.assertEqual(await self.problem_with(host, issue("common.test", self.ca, *extensions)), "", host)

    async def test_certificate_for_another_host_is_rejected(self) -> None:
        for host, *extensions in (
            ("pve1.example.test.", names("pve2.example.test")),
            ("a.pve1.example.test", names("*.example.test")),
            ("example.test", names("*.example.test")),
            ("pve1", names("*")),
            ("127.0.0.1", names("*.0.0.1")),
            ("127.0.0.1", addresses("127.0.0.2")),
            ("pve1.example.test", names("*.test", "192.0.2.1")),
            ("common.test", names("other.test")),
            ("pve1.example.test",),
            ("pve1.example.test", EMAIL),
        ):
            problem = await self.problem_with(host, issue("common.test", self.ca, *extensions))
            self.assertIn(f"is not valid for {host.removesuffix('.')};", problem)

    async def test_invalid_host_name_is_a_problem_of_the_set_up(self) -> None:
        for host in ("pve_1.test", "pve1..test", "-pve1.test"):
            problem = await self.problem_with(host, issue("pve1", self.ca, names("pve_1.test")))
            self.assertRegex(problem, f"{host}.*use an IP address, or a name")

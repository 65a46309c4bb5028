"""Tests of replaced files, automatic renewal and CA rotation, on running nodes from ``create`` and ``join``."""

import json
import os
import shutil
from typing import Any

import attrs
from cryptography import x509
from twisted.internet.threads import deferToThread

from tests.cli.join_case import JoinCase
from tests.cluster.embedded import until
from tests.security.samples import DAY
from tests.tiers import extended
from txvbcast import Service
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.api.http import enrolment
from txvbcast.cli.diagnostics import doctor
from txvbcast.errors import ConfigError
from txvbcast.security import renewal
from txvbcast.security.ca import (
    AUTHORITY_LIFETIME,
    NODE_LIFETIME,
    CertificateAuthority,
    hosts_of,
    is_issued_by,
    life_of,
    new_authority,
    new_key,
)
from txvbcast.security.credentials import read_authorities
from txvbcast.security.expiry import now
from txvbcast.security.files import encode_certificates, write_certificates, write_key
from txvbcast.security.signing_requests import signing_request
from txvbcast.service import certificates
from txvbcast.service.components import load_credentials


def in_use(node: Service) -> Any:
    return node._components.credentials


def security(node: Any) -> dict[str, Any]:
    return node.status()["security"]


def has_problem(node: Service, text: str) -> bool:
    return any(text in problem for problem in security(node)["problems"])


class RenewalCase(JoinCase):
    timeout = 180

    async def setUp(self) -> None:
        self.patch(certificates, "POLL_INTERVAL_S", 0.05)
        self.patch(certificates, "RETRY_S_MAX", 0.2)
        await super().setUp()
        self.certs = self.host("h1").certs

    def age(self, name: str, days: int, issuer: CertificateAuthority | None = None) -> x509.Certificate:
        """Replace a host's certificate with one that was issued some days ago."""
        own: Any = load_credentials(self.host(name).config())
        issuer = issuer or self.certs.authority()
        old = issuer.certify_node(own.principal, own.key.public_key(), now() - days * DAY, ["kept.example"])
        write_certificates(own.files.certificate, [old])
        return old

    def configure(self, name: str, setting: str) -> None:
        """Add a setting to a host's ``security`` section."""
        file: Any = self.host(name).config().file
        file.write_text(file.read_text().replace("security: {", f"security: {{{setting}, "))

    async def add(self, name: str) -> Service:
        await self.join(name, await self.invite())
        node: Any = await self.start(name)
        await until(lambda: node.config.node_id in node.status()["quorum"]["voters"])
        return node

    async def renew_if_due(self, name: str) -> list[str]:
        result = await self.vbcast("cert", "renew", "--if-due", "--config", self.host(name).config().file, "--json")
        return json.loads(result.stdout)["files"]


@extended
class SignerTests(RenewalCase):
    async def test_replaced_pair_is_used_only_once_it_is_complete(self) -> None:
        before, key = in_use(self.signer), new_key()
        new = self.certs.authority().certify_node(before.principal, key.public_key(), now())
        before.files.certificate.write_text(encode_certificates([new])[:300])
        await until(lambda: has_problem(self.signer, "keeping the previous certificate"))
        write_certificates(before.files.certificate, [new])
        await until(lambda: has_problem(self.signer, "does not match the key"))
        self.assertEqual(in_use(self.signer), before)
        write_key(before.files.key, key)
        await until(lambda: in_use(self.signer).chain == (new,))
        self.assertEqual(security(self.signer)["problems"], [])
        self.assertEqual([self.signer.reload().changed for _ in range(2)], [("security",), ()])

        whole = self.certs.ca.read_text()
        self.certs.ca.write_text(whole + whole[:300])
        await until(lambda: has_problem(self.signer, str(self.certs.ca)))

    async def test_signer_renews_its_certificate_with_the_same_key_and_names(self) -> None:
        self.configure("h1", "cert_lifetime: 2400h")
        self.signer.reload()
        old = self.age("h1", 729)
        await until(lambda: life_of(in_use(self.signer).chain[0]) == 100 * DAY)
        (new,) = in_use(self.signer).chain
        self.assertEqual((new.public_key(), hosts_of(new)), (old.public_key(), hosts_of(old)))

        await deferToThread(self.client("h1", "admin").get, "/v1/status", wait_s=60)
        days = {key: round(value / 86_400_000) for key, value in security(self.signer).items() if key.endswith("_ms")}
        self.assertEqual(days, {"valid_ms": 100, "lifetime_ms": 100, "ca_valid_ms": 7300, "client_valid_ms": 365})

    async def test_only_the_clusters_own_certificate_is_due_and_only_in_its_last_third(self) -> None:
        await self.signer.stopService()
        self.age("h1", 486)
        self.assertEqual(await self.renew_if_due("h1"), [])
        self.age("h1", 487)
        self.assertEqual(await self.renew_if_due("h1"), [str(self.certs.files("node1").certificate)])
        self.assertEqual(await self.renew_if_due("h1"), [])

        other = new_authority("company", "elsewhere", now())
        write_certificates(self.certs.ca, [*read_authorities(self.certs.ca), other.certificate])
        self.age("h1", 729, other)
        self.assertEqual(await self.renew_if_due("h1"), [])
        self.configure("h1", "auto_renew: false")
        self.age("h1", 729)
        self.assertEqual(await self.renew_if_due("h1"), [])

    async def test_certificate_is_kept_if_the_signer_has_an_unrelated_or_expiring_ca(self) -> None:
        await self.signer.stopService()
        config = self.host("h1").config()
        old, own = self.age("h1", 729), load_credentials(config)
        unrelated = new_authority("rack", config.cluster_id, now())
        error = self.assertRaises(ConfigError, renewal.renew, config, attrs.evolve(own, issuer=unrelated), [])
        self.assertIn("the signer has another CA", str(error))
        for_another_key = own.issuer.certify_node(own.principal, new_key().public_key(), now())
        self.assertIn("another key", str(self.assertRaises(ConfigError, renewal._install, own, [for_another_key], [])))
        self.assertEqual(load_credentials(config).chain, (old,))

        ending = self.certs.create_ca("rack", config.cluster_id, now() - AUTHORITY_LIFETIME + DAY)
        old = ending.certify_node(own.principal, own.key.public_key(), now() - NODE_LIFETIME / 2)
        write_certificates(own.files.certificate, [old])
        self.assertIn("vbcast cert rotate", await self.rejected_offline("h1"))

    async def test_expired_certificate_is_renewed_by_the_timer_or_after_the_start(self) -> None:
        await self.signer.stopService()
        config = self.host("h1").config()
        self.certs.create_ca("rack", config.cluster_id, now() - 1000 * DAY)
        self.certs.renew("node1", now() - 800 * DAY)
        self.assertEqual(await self.renew_if_due("h1"), [str(config.security.cert)])
        old = self.age("h1", 800)
        for change in ({"auto_renew": False}, {"ca_key": None}):
            other = attrs.evolve(config, security=attrs.evolve(config.security, **change))
            self.assertIn("expired", str(self.assertRaises(ConfigError, Service, other)))
        self.assertIn("expired", (await self.vbcast("check-config", config.file)).stderr)
        self.assertEqual(config.security.cert.read_text(), encode_certificates([old]))
        node = await self.start("h1")
        await until(lambda: security(node)["valid_ms"] > 0 and not security(node)["problems"])
        self.assertEqual(in_use(node).chain[0].not_valid_before_utc, old.not_valid_before_utc)

    async def test_certificate_that_expires_after_the_handshake_cannot_renew(self) -> None:
        self.patch(enrolment, "now", lambda: now() + NODE_LIFETIME + DAY)
        body = {"csr": signing_request(new_key()), "hosts": []}
        self.assertIn("has expired", str(await self.post(self.client("h1", "node1"), "/v1/certificates", body)))

    async def rejected_offline(self, name: str) -> str:
        return str((await self.on(name, "cert", "renew", "--if-due", code=ExitCode.REFUSED)).exception)


@extended
class MemberTests(RenewalCase):
    async def test_member_renews_once_the_signer_is_back_and_follows_a_rotation(self) -> None:
        second = await self.add("h2")
        await self.signer.stopService()
        old = self.age("h2", 729)
        await until(lambda: has_problem(second, self.address))
        previous, rotated = self.certs.authority(), self.certs.rotate_ca(now())
        unrelated = new_authority("company", "elsewhere", now()).certificate  # only the signer may trust it
        write_certificates(self.certs.ca, [*read_authorities(self.certs.ca), unrelated])
        await self.start("h1")
        await until(lambda: is_issued_by(in_use(second).chain[0], rotated.certificate))
        self.assertEqual(in_use(second).authorities, (rotated.certificate, previous.certificate))
        self.assertEqual(in_use(second).chain[0].not_valid_before_utc, old.not_valid_before_utc)
        self.assertIn("kept.example", hosts_of(in_use(second).chain[0]))
        await until(lambda: not security(second)["problems"])

    async def test_doctor_warns_if_automatic_renewal_is_due_and_no_signer_responds(self) -> None:
        second = await self.add("h2")

        async def findings(node: Service) -> list[tuple[str, str]]:
            result = await self.vbcast("--node", node.config.listen.http, "doctor", "--json")
            found = json.loads(result.stdout)["findings"]
            return [(each["state"], each["detail"]) for each in found if each["about"] == "renewal"]

        self.assertEqual(await findings(self.signer), [(doctor.OK, "node 1 is a signer")])
        self.assertEqual(await findings(second), [(doctor.OK, "node 1 is a signer")])
        issuer = self.certs.authority()
        await self.signer.stopService()
        [(state, detail)] = await findings(second)
        self.assertEqual(state, doctor.OK)
        self.assertIn("no member responds as a signer", detail)
        old = self.age("h2", 500, issuer)
        await until(lambda: in_use(second).chain == (old,))
        [(state, detail)] = await findings(second)
        self.assertEqual(state, doctor.WARNING)
        self.assertIn("no member responds as a signer", detail)
        self.configure("h2", "auto_renew: false")
        second.reload()
        self.assertEqual(await findings(second), [])

    async def test_member_that_cannot_write_its_certificate_is_renewed_by_the_timers_command(self) -> None:
        second = await self.add("h2")
        access, path = os.access, self.host("h2").certs.path
        read_only = self.patch(os, "access", lambda file, *rest, **more: file != path and access(file, *rest, **more))
        old = self.age("h2", 729)
        await until(lambda: has_problem(second, "cannot write to"))
        self.configure("h2", "auto_renew: false")
        second.reload()
        await until(lambda: not security(second)["problems"])
        read_only.restore()
        second.config.file.write_text(second.config.file.read_text().replace("auto_renew: false, ", ""))
        self.assertEqual(await self.renew_if_due("h2"), [str(second.config.security.cert)])
        await until(lambda: in_use(second).chain[0].not_valid_after_utc > old.not_valid_after_utc + DAY)

    async def revoke(self, *words: object) -> tuple[Any, str]:
        result = await self.vbcast("cert", "revoke", *words, "--json")
        return json.loads(result.stdout), result.stderr

    async def test_revocation_warns_if_it_costs_the_quorum_and_its_advice_restores_it(self) -> None:
        await self.add("h2")
        own, copy = self.host("h2").certs.files("node2"), self.certs.files("node2")
        self.assertEqual((await self.revoke(self.certs.files("admin").certificate, "--dry-run"))[1], "")
        planned, _ = await self.revoke(own.certificate, "--dry-run")
        self.assertEqual((planned["member"], planned["loses_quorum"]), (2, True))
        self.assertEqual(json.loads((await self.vbcast("cert", "revoked", "--json")).stdout)["revocations"], [])
        _, warning = await self.revoke(planned["key_id"])
        self.assertRegex(warning, "no quorum.*'vbcast cert renew DIR node2 --new-key'")
        await until(lambda: "owner and mode" in str(self.signer.status()["objections"]))
        shutil.copy(own.certificate, copy.certificate)
        await self.vbcast("cert", "renew", self.certs.path, "node2", "--new-key")
        copy.certificate.replace(own.certificate)
        copy.key.replace(own.key)
        await until(lambda: self.signer.status()["members"][1]["linked"] and self.signer.status()["quorum"]["ok"])
        self.assertEqual((await self.revoke(planned["key_id"], "--dry-run", "--timeout", "60s"))[1], "")

    async def test_revocation_costs_the_quorum_of_three_only_while_a_voter_is_down(self) -> None:
        await self.add("h2")
        third, certificate = await self.add("h3"), self.certs.files("node1").certificate
        self.assertIs((await self.revoke(certificate, "--dry-run"))[0]["loses_quorum"], False)
        await third.stopService()
        await until(lambda: not self.signer.status()["members"][2]["linked"])
        self.assertIs((await self.revoke(certificate, "--dry-run"))[0]["loses_quorum"], True)

    async def reconnect(self, *nodes: Any) -> None:
        """Replace all links, and wait until every node has shown its certificate to every other."""
        networks = [node._running.node.network for node in nodes]
        for network in networks:
            network.reset_links("test")
            network._links.settings.certificates.clear()
        await until(lambda: all(None not in network.certificates().values() for network in networks))

    async def test_links_form_in_every_state_of_a_rotation_and_a_needed_ca_is_kept(self) -> None:
        second, third = await self.add("h2"), await self.add("h3")
        (previous,) = read_authorities(self.certs.ca)
        await self.vbcast("cert", "rotate", self.certs.path)
        await until(lambda: in_use(self.signer).issuer.certificate != previous)
        await self.on("h2", "cert", "renew")
        await self.reconnect(self.signer, second, third)
        await self.vbcast("cert", "renew", self.certs.path)
        self.signer.reload()
        await self.reconnect(self.signer, second, third)

        await self.vbcast("cert", "rotate", self.certs.path, "--finish")
        refusal = "yet: node 3 still has a certificate from it;"
        self.assertIn(refusal, str((await self.vbcast("reload", code=ExitCode.REFUSED)).exception))
        await until(lambda: has_problem(self.signer, refusal))
        await self.reconnect(self.signer, second, third)

        await self.on("h3", "cert", "renew")
        await until(lambda: previous not in in_use(self.signer).authorities)
        await self.reconnect(self.signer, second, third)
        for name, node in (("h2", second), ("h3", third)):
            await self.on(name, "cert", "renew")
            await until(lambda node=node: previous not in in_use(node).authorities)
        await self.reconnect(self.signer, second, third)

    async def test_ca_is_kept_for_an_unseen_member_unless_it_is_dropped_by_force(self) -> None:
        await self.join("h2", await self.invite())
        previous = self.certs.authority().certificate
        for words in (["rotate"], ["renew"], ["rotate", "--finish"]):
            await self.vbcast("cert", words[0], self.certs.path, *words[1:])
        self.assertIn("node 2 has not presented", str(self.assertRaises(ConfigError, self.signer.reload)))
        await until(lambda: not is_issued_by(in_use(self.signer).chain[0], previous))
        self.assertIn(previous, in_use(self.signer).authorities)
        await self.vbcast("reload", "--drop-ca")
        self.assertNotIn(previous, in_use(self.signer).authorities)
        error = (await self.on("h2", "cert", "renew", code=ExitCode.UNREACHABLE)).exception
        self.assertIn("does not trust this end's CA", str(error))
        await self.signer.stopService()
        error = (await self.on("h2", "cert", "renew", code=ExitCode.UNREACHABLE)).exception
        self.assertIn(f"cannot reach the signer at {self.address}: Connection refused", str(error))

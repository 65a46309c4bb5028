"""Tests of the time of issue in users' certificates."""

import datetime
from pathlib import Path

from cryptography import x509
from twisted.trial import unittest

from tests.security.etcd_ca import EtcdCa
from tests.security.samples import CLUSTER, DAY, NOW
from txvbcast.errors import ConfigError
from txvbcast.security import ca
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.files import read_certificates
from txvbcast.security.issue_times import issued_us_of, unix_us

SECOND = NOW.replace(microsecond=0)
LATER = SECOND + datetime.timedelta(microseconds=7)


class IssueTimeTests(unittest.TestCase):
    def setUp(self) -> None:
        self.certs = CertDirectory(Path(self.mktemp()))
        self.certs.path.mkdir()
        self.certs.create_ca("rack", CLUSTER, NOW)

    def issue(self, name: str = "eve") -> x509.Certificate:
        return read_certificates(self.certs.add_user(name, LATER).certificate)[0]

    def test_certificate_records_microseconds_in_a_serial_number_that_stays_unique(self) -> None:
        eve, bob = self.issue(), self.issue("bob")
        self.assertEqual((issued_us_of(eve), issued_us_of(bob)), (unix_us(SECOND) + 7,) * 2)
        self.assertNotEqual(eve.serial_number, bob.serial_number)

    def test_certificate_of_an_earlier_release_is_dated_by_its_validity(self) -> None:
        self.patch(ca, "serial_number", lambda issued_us: x509.random_serial_number())
        self.assertEqual(issued_us_of(self.issue()), unix_us(SECOND))

    def test_certificate_of_another_issuer_has_no_time(self) -> None:
        files = EtcdCa(self.certs.path / "other").issue("eve")
        self.assertEqual(issued_us_of(read_certificates(files.certificate)[0]), 0)

    def test_noted_removal_dates_that_users_certificates_after_it_but_not_their_validity(self) -> None:
        removed_us = unix_us(NOW + 5 * DAY)
        self.certs.note_removal("eve", removed_us)
        for certificate in (self.issue(), self.certs.renew("eve", LATER)):
            self.assertEqual(issued_us_of(certificate), removed_us + 1)
            self.assertLess(certificate.not_valid_before_utc, NOW)
        self.assertEqual(issued_us_of(self.issue("bob")), unix_us(LATER))
        self.assertEqual(self.certs.names(), ["bob", "eve"])

    def test_no_note_is_written_for_an_unusable_name_or_without_the_ca_key(self) -> None:
        self.certs.note_removal("../eve", 1)
        self.certs.ca_key.unlink()
        self.certs.note_removal("eve", 1)
        self.assertEqual(list(self.certs.path.parent.rglob("*.removed")), [])

    def test_corrupt_note_is_reported(self) -> None:
        (self.certs.path / "eve.removed").write_text("yesterday")
        self.assertIn("eve.removed: cannot read", str(self.assertRaises(ConfigError, self.issue)))

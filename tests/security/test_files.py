"""Tests of reading and writing PEM files."""

import os
import stat
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import rsa, x25519
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
)
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from tests.security.samples import AUTHORITY, KEY, OTHER_KEY, node
from tests.tiers import extended
from txvbcast.errors import ConfigError
from txvbcast.security import files
from txvbcast.security.files import FILE_BYTES_MAX, read_certificates, read_key, write_certificates, write_key

#: A file with a key and a certificate.
BOTH = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + node().public_bytes(Encoding.PEM)


class FilesCase(unittest.TestCase):
    """Base class with a temporary directory."""

    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.directory.mkdir()
        self.path = self.directory / "some.pem"

    def names(self) -> list[str]:
        return sorted(path.name for path in self.directory.iterdir())


class WriteTests(FilesCase):
    """Files are written atomically."""

    def test_key_round_trips_and_leaves_no_temporary_file(self) -> None:
        write_key(self.path, KEY)
        self.assertEqual(read_key(self.path).private_numbers(), KEY.private_numbers())
        self.assertEqual(self.names(), ["some.pem"])

    def test_certificates_round_trip_in_order(self) -> None:
        several = (node(), AUTHORITY.certificate)
        write_certificates(self.path, several)
        self.assertEqual(read_certificates(self.path), several)

    def test_key_file_has_mode_600_from_its_creation(self) -> None:
        modes = []

        def watched(descriptor: int) -> None:
            (temporary,) = self.directory.iterdir()
            modes.append(stat.S_IMODE(temporary.stat().st_mode))
            return fsync(descriptor)

        fsync = os.fsync
        self.patch(files.os, "fsync", watched)
        self.addCleanup(os.umask, os.umask(0))
        write_key(self.path, KEY)
        self.assertEqual([*modes, stat.S_IMODE(self.path.stat().st_mode)], [0o600, 0o600])

    def test_failed_write_leaves_the_existing_file_unchanged(self) -> None:
        def full(descriptor: int) -> None:
            raise OSError(28, "No space left on device")

        write_key(self.path, KEY)
        self.patch(files.os, "fsync", full)
        error = self.assertRaises(ConfigError, write_key, self.path, OTHER_KEY)
        self.assertEqual(str(error), f"{self.path}: cannot be written: No space left on device")
        self.assertEqual(read_key(self.path).private_numbers(), KEY.private_numbers())
        self.assertEqual(self.names(), ["some.pem"])

    def test_writing_into_a_missing_directory_fails(self) -> None:
        error = self.assertRaises(ConfigError, write_key, self.directory / "no" / "key.pem", KEY)
        self.assertIn("cannot be written: No such file or directory", str(error))


class ReadTests(FilesCase):
    """Every read error is a single line that names the file."""

    def read_error(self, read: object, content: bytes | None = None, mode: int = 0o600) -> str:
        if content is not None:
            self.path.write_bytes(content)
            self.path.chmod(mode)
        message = str(self.assertRaises(ConfigError, read, self.path))
        self.assertTrue(message.startswith(f"{self.path}: "), message)
        self.assertNotIn("\n", message)
        return message

    def test_missing_file_is_reported(self) -> None:
        self.assertIn("no such file; correct the path, or put the private key there", self.read_error(read_key))
        self.assertIn("no such file; correct the path, or put the certificate", self.read_error(read_certificates))

    def test_directory_instead_of_a_file_is_reported(self) -> None:
        self.path.mkdir()
        self.assertIn("cannot read the private key: Is a directory", self.read_error(read_key))

    def test_key_accessible_to_others_is_rejected(self) -> None:
        write_key(self.path, KEY)
        for mode in (0o650, 0o604, 0o660, 0o601):
            self.path.chmod(mode)
            self.assertIn(
                f"the private key is accessible to other users; run chmod 600 {self.path}", self.read_error(read_key)
            )
        self.path.chmod(0o400)
        read_key(self.path)

    @extended
    def test_key_that_its_group_can_read_is_accepted_only_if_root_owns_it(self) -> None:
        """Kubernetes secret volumes and Debian's ssl-cert group provide keys in this way."""
        write_key(self.path, KEY)
        self.path.chmod(0o440)
        if os.geteuid() == 0:
            read_key(self.path)
            write_key(self.path, OTHER_KEY)
            self.assertEqual(stat.S_IMODE(self.path.stat().st_mode), 0o640)
            try:
                os.chown(self.path, 1, 1)
            except OSError:
                raise unittest.SkipTest("this user namespace has only one user") from None
        self.assertIn("accessible to other users", self.read_error(read_key))

    def test_content_that_is_not_pem_is_rejected(self) -> None:
        for content in (b"", b"hello", node().public_bytes(Encoding.DER)):
            self.assertIn("contains no readable PEM private key", self.read_error(read_key, content))
            self.assertIn("contains no PEM certificate", self.read_error(read_certificates, content))

    def test_swapped_key_and_certificate_files_are_rejected(self) -> None:
        key = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        self.assertIn("specify the certificate file", self.read_error(read_certificates, key))
        self.assertIn("specify the key file", self.read_error(read_key, node().public_bytes(Encoding.PEM)))

    def test_encrypted_key_is_rejected(self) -> None:
        content = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret"))
        self.assertIn("the key is encrypted", self.read_error(read_key, content))

    def test_x25519_key_is_rejected_and_rsa_key_is_accepted(self) -> None:
        other = x25519.X25519PrivateKey.generate()
        content = other.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        self.assertIn("TLS does not support this key type", self.read_error(read_key, content))
        write_key(self.path, rsa.generate_private_key(65537, 2048))
        read_key(self.path)

    def test_oversized_file_is_rejected(self) -> None:
        self.assertIn("is larger than", self.read_error(read_certificates, b"x" * (FILE_BYTES_MAX + 1)))

    @given(st.data())
    @examples()
    def test_corrupt_file_is_read_or_rejected_in_one_line(self, data: st.DataObject) -> None:
        start, end = sorted(data.draw(st.tuples(*[st.integers(0, len(BOTH))] * 2)))
        content = BOTH[:start] + data.draw(st.binary(max_size=20)) + BOTH[end:]
        for read in (read_key, read_certificates):
            self.path.write_bytes(content)
            self.path.chmod(0o600)
            try:
                read(self.path)
            except ConfigError as error:
                self.assertNotIn("\n", str(error))

"""Keys and certificates in files."""

from __future__ import annotations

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
from txvbcast.errors import ConfigError
from txvbcast.security import files
from txvbcast.security.files import FILE_BYTES_MAX, read_certificates, read_key, write_certificates, write_key

#: A file with a key and a certificate.
BOTH = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + node().public_bytes(Encoding.PEM)


class FilesTests(unittest.TestCase):
    """One directory."""

    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.directory.mkdir()
        self.path = self.directory / "some.pem"

    def names(self) -> list[str]:
        return sorted(path.name for path in self.directory.iterdir())


class WriteTests(FilesTests):
    """Whole or not at all."""

    def test_key(self) -> None:
        write_key(self.path, KEY)
        self.assertEqual(read_key(self.path).private_numbers(), KEY.private_numbers())
        self.assertEqual(self.names(), ["some.pem"])

    def test_certificates(self) -> None:
        several = (node(), AUTHORITY.certificate)
        write_certificates(self.path, several)
        self.assertEqual(read_certificates(self.path), several)

    def test_a_key_is_for_this_user_from_the_first_byte(self) -> None:
        modes = []

        def watched(descriptor: int) -> None:
            (draft,) = self.directory.iterdir()
            modes.append(stat.S_IMODE(draft.stat().st_mode))
            return fsync(descriptor)

        fsync = os.fsync
        self.patch(files.os, "fsync", watched)
        self.addCleanup(os.umask, os.umask(0))
        write_key(self.path, KEY)
        self.assertEqual([*modes, stat.S_IMODE(self.path.stat().st_mode)], [0o600, 0o600])

    def test_what_was_there_stays_if_writing_fails(self) -> None:
        def full(descriptor: int) -> None:
            raise OSError(28, "No space left on device")

        write_key(self.path, KEY)
        self.patch(files.os, "fsync", full)
        error = self.assertRaises(ConfigError, write_key, self.path, OTHER_KEY)
        self.assertEqual(str(error), f"{self.path}: cannot be written: No space left on device")
        self.assertEqual(read_key(self.path).private_numbers(), KEY.private_numbers())
        self.assertEqual(self.names(), ["some.pem"])

    def test_no_such_directory(self) -> None:
        error = self.assertRaises(ConfigError, write_key, self.directory / "no" / "key.pem", KEY)
        self.assertIn("cannot be written: No such file or directory", str(error))


class ReadTests(FilesTests):
    """Each refusal names the file."""

    def refusal(self, read: object, content: bytes | None = None, mode: int = 0o600) -> str:
        if content is not None:
            self.path.write_bytes(content)
            self.path.chmod(mode)
        told = str(self.assertRaises(ConfigError, read, self.path))
        self.assertTrue(told.startswith(f"{self.path}: "), told)
        self.assertNotIn("\n", told)
        return told

    def test_missing(self) -> None:
        self.assertIn("is not there: correct the path, or put the private key there", self.refusal(read_key))
        self.assertIn("is not there: correct the path, or put the certificate", self.refusal(read_certificates))

    def test_a_directory(self) -> None:
        self.path.mkdir()
        self.assertIn("cannot be read: Is a directory", self.refusal(read_key))

    def test_a_key_that_others_may_read(self) -> None:
        write_key(self.path, KEY)
        for mode in (0o640, 0o604, 0o660, 0o601):
            self.path.chmod(mode)
            self.assertIn(
                f"others than its user may use this private key: type chmod 600 {self.path}", self.refusal(read_key)
            )
        self.path.chmod(0o400)
        read_key(self.path)

    def test_not_pem(self) -> None:
        for content in (b"", b"hello", node().public_bytes(Encoding.DER)):
            self.assertIn("has no private key in PEM form", self.refusal(read_key, content))
            self.assertIn("has no certificate in PEM form", self.refusal(read_certificates, content))

    def test_the_other_file(self) -> None:
        key = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        self.assertIn("name the file of the certificate", self.refusal(read_certificates, key))
        self.assertIn("name the file of the key", self.refusal(read_key, node().public_bytes(Encoding.PEM)))

    def test_encrypted(self) -> None:
        content = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret"))
        self.assertIn("the key is encrypted", self.refusal(read_key, content))

    def test_kinds_of_keys(self) -> None:
        other = x25519.X25519PrivateKey.generate()
        content = other.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        self.assertIn("TLS cannot use a key of this kind", self.refusal(read_key, content))
        write_key(self.path, rsa.generate_private_key(65537, 2048))
        read_key(self.path)

    def test_too_long(self) -> None:
        self.assertIn("is longer than", self.refusal(read_certificates, b"x" * (FILE_BYTES_MAX + 1)))

    @given(st.data())
    @examples()
    def test_damaged(self, data: st.DataObject) -> None:
        """It is read, or refused in one line."""
        start, end = sorted(data.draw(st.tuples(*[st.integers(0, len(BOTH))] * 2)))
        content = BOTH[:start] + data.draw(st.binary(max_size=20)) + BOTH[end:]
        for read in (read_key, read_certificates):
            self.path.write_bytes(content)
            self.path.chmod(0o600)
            try:
                read(self.path)
            except ConfigError as error:
                self.assertNotIn("\n", str(error))

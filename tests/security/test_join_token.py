"""Tests of join tokens and signing requests."""

import base64

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from twisted.trial import unittest

from tests.security.samples import AUTHORITY, KEY, OTHER_AUTHORITY
from txvbcast.api.http.redaction import Redactor
from txvbcast.security.join_token import JoinToken, fingerprint, parse_token
from txvbcast.security.signing_requests import requested_key, signing_request

TOKEN = JoinToken(2, "[2001:db8::1]:8412", 8410, fingerprint([AUTHORITY.certificate]), b"sixteen  bytes!!")


class TokenTests(unittest.SynchronousTestCase):
    def test_token_survives_a_round_trip_and_line_wrapping(self) -> None:
        text = TOKEN.encode()
        self.assertRegex(text, r"\A[\w.-]+\Z")
        self.assertEqual(parse_token(f" {text[:50]}\r\n{text[50:]}\n"), TOKEN)

    def test_token_is_found_among_other_text(self) -> None:
        text = TOKEN.encode()
        for form in ("\ufeff{}", "Invited node 2.\nUse this token:\n{}\n", "{}\nBest wishes", '"{}"', "{0}\n{0}"):
            for token in (text, f"{text[:4]}\n{text[4:50]}\n{text[50:]}"):
                self.assertEqual(parse_token(form.format(token)), TOKEN)

    def test_two_different_tokens_are_rejected(self) -> None:
        text = f"{TOKEN.encode()}\n{msgspec.structs.replace(TOKEN, node_id=3).encode()}"
        self.assertIn("several join tokens", str(self.assertRaises(ValueError, parse_token, text)))

    def test_any_changed_missing_or_added_character_is_detected(self) -> None:
        text = TOKEN.encode()
        for at in range(len(text)):
            for typed in {"", "A", "B", "é", text[at] * 2} - {text[at]}:
                error = self.assertRaises(ValueError, parse_token, text[:at] + typed + text[at + 1 :])
                self.assertRegex(str(error), "^(this is not a join token|the token is mistyped)")

    def test_secret_is_hidden_from_repr_and_diagnostic_bundles(self) -> None:
        self.assertEqual(repr(TOKEN), "<join token for node 2>")
        self.assertEqual(
            Redactor().text(f"vbcast join {TOKEN.encode()} failed"), "vbcast join vbcast1.(redacted) failed"
        )

    def test_fingerprint_covers_every_ca_in_any_order(self) -> None:
        both = [AUTHORITY.certificate, OTHER_AUTHORITY.certificate]
        self.assertEqual(fingerprint(both), fingerprint(both[::-1]))
        self.assertNotEqual(fingerprint(both), TOKEN.fingerprint)


class SigningRequestTests(unittest.SynchronousTestCase):
    def test_request_yields_its_public_key(self) -> None:
        self.assertEqual(requested_key(signing_request(KEY)), KEY.public_key())

    def test_request_with_a_wrong_signature_is_rejected(self) -> None:
        begin, *lines, end = signing_request(KEY).splitlines()
        der = base64.b64decode("".join(lines))
        altered = base64.encodebytes(der[:-1] + bytes([der[-1] ^ 1])).decode()
        error = self.assertRaises(ValueError, requested_key, f"{begin}\n{altered}{end}\n")
        self.assertIn("not signed with its own key", str(error))

    def test_keys_that_tls_would_reject_are_rejected(self) -> None:
        for key in (rsa.generate_private_key(65537, 1024), ec.generate_private_key(ec.SECP256K1())):
            self.assertIn(
                "expected an ECDSA key", str(self.assertRaises(ValueError, requested_key, signing_request(key)))
            )

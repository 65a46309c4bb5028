"""Validation of API arguments. Each error names the argument."""

from decimal import Decimal
from typing import Any

from twisted.trial import unittest

from txvbcast.config.units import DURATION_S_MAX
from txvbcast.wire import arguments
from txvbcast.wire.kv import decode_operation, decode_result, decode_snapshot, delete_payload, put_payload
from txvbcast.wire.messages import INT64_MAX, Label, Mode


class Name(str):
    """A subclass of str."""


class ArgumentTests(unittest.SynchronousTestCase):
    def assert_wrong(self, error: type[Exception], text: str, check: Any, *given: Any) -> None:
        """Assert that ``check(*given)`` raises ``error`` with a message that contains ``text``."""
        with self.assertRaises(error) as caught:
            check(*given)
        self.assertIn(text, str(caught.exception))

    def test_text_accepts_only_encodable_str(self) -> None:
        self.assertEqual(arguments.text("rm", "kv"), "kv")
        self.assertIs(type(arguments.text("rm", Name("kv"))), str)
        self.assertEqual(arguments.text("rm", Name("kv")), "kv")
        self.assert_wrong(TypeError, "rm must be a str, got bytes: b'kv'", arguments.text, "rm", b"kv")
        self.assert_wrong(TypeError, "rm must be a str, got NoneType: None", arguments.text, "rm", None)
        self.assert_wrong(ValueError, "rm must be encodable as UTF-8", arguments.text, "rm", "\ud800")

    def test_data_copies_buffers_and_rejects_other_types(self) -> None:
        buffer = bytearray(b"ab")
        taken = arguments.many_data("payloads", [b"x", buffer, memoryview(buffer)])
        buffer[0] = 0
        self.assertEqual((taken, set(map(type, taken))), ((b"x", b"ab", b"ab"), {bytes}))
        for given, description in (
            ("text", "str: 'text'"),
            (5, "int: 5"),
            (None, "NoneType: None"),
            ([1], "list: [1]"),
        ):
            self.assert_wrong(TypeError, f"payload must be bytes, got {description}", arguments.data, "payload", given)
        self.assert_wrong(TypeError, "payloads[1] must be bytes, got str", arguments.many_data, "payloads", [b"", ""])
        for given in (b"ab", "ab", 5, None):
            self.assert_wrong(TypeError, "a sequence of bytes, got", arguments.many_data, "payloads", given)
        self.assertLess(len(str(self.assertRaises(TypeError, arguments.data, "payload", "x" * 10**6))), 200)

    def test_many_texts_rejects_bare_str_and_wrong_items(self) -> None:
        self.assertEqual(arguments.many_texts("request_ids", ("a", "b")), ("a", "b"))
        self.assert_wrong(TypeError, "a sequence of str, got str: 'ab'", arguments.many_texts, "request_ids", "ab")
        self.assert_wrong(TypeError, "request_ids[1] must be a str", arguments.many_texts, "request_ids", ["a", None])

    def test_seconds_must_be_positive_and_limited(self) -> None:
        self.assertEqual([arguments.seconds("t", each) for each in (1, 0.5, Decimal("0.5"))], [1.0, 0.5, 0.5])
        for given in ("5", None, b"5"):
            self.assert_wrong(TypeError, "timeout must be a number of seconds", arguments.seconds, "timeout", given)
        for given in (0, -1, float("nan")):
            self.assert_wrong(ValueError, "timeout must be positive", arguments.seconds, "timeout", given)
        for given in (float("inf"), 1e300):
            self.assert_wrong(ValueError, "timeout must be at most", arguments.seconds, "timeout", given)

        self.assert_wrong(ValueError, "timeout must be at most", arguments.seconds, "timeout", 10**400)

    def test_wait_is_clamped_to_valid_range(self) -> None:
        """A negative wait is not an error, because callers subtract from deadlines."""
        self.assertEqual([arguments.wait("wait", given) for given in (-1, 0, 2.5)], [0.0, 0.0, 2.5])
        self.assertEqual(arguments.wait("wait", float("inf")), DURATION_S_MAX)
        self.assert_wrong(ValueError, "wait must be a number", arguments.wait, "wait", float("nan"))
        self.assert_wrong(TypeError, "wait must be a number", arguments.wait, "wait", None)

    def test_count_must_be_non_negative_integer(self) -> None:
        self.assertEqual(arguments.count("after", 0), 0)
        for wrong in (-1, 2**70):
            self.assert_wrong(ValueError, "after must be from 0", arguments.count, "after", wrong)
        for odd in (None, "5", 5.0):
            self.assert_wrong(TypeError, "after must be an integer", arguments.count, "after", odd)

    def test_mode_accepts_name_or_member(self) -> None:
        self.assertIs(arguments.mode("2pc"), Mode.TWO_PHASE)
        self.assertIs(arguments.mode(Mode.THREE_PHASE), Mode.THREE_PHASE)
        self.assert_wrong(ValueError, "'4pc' is not a mode; valid modes: broadcast", arguments.mode, "4pc")
        self.assert_wrong(TypeError, "mode must be a str", arguments.mode, None)

    def test_mapping_rejects_other_types(self) -> None:
        self.assertEqual(arguments.mapping("facts", {"a": 1}), {"a": 1})
        self.assert_wrong(TypeError, "facts must be a mapping", arguments.mapping, "facts", "text")

    def test_labels_that_cannot_be_decoded_are_rejected(self) -> None:
        self.assertEqual(arguments.labels([Label(1, "kv", "s", 1)]), (Label(1, "kv", "s", 1),))
        for wrong in (Label(0, "kv"), Label(1, 5), Label(1, "kv", b"s"), Label(1, "kv", "s", -1), "kv"):  # type: ignore[arg-type]
            self.assert_wrong(TypeError, "labels must be", arguments.labels, [wrong])
        self.assertRaises(ValueError, arguments.labels, [Label(1, "kv", "\ud800")])


class KeyValueTests(unittest.SynchronousTestCase):
    """The payloads of the key-value store."""

    def test_text_is_stored_as_utf_8(self) -> None:
        self.assertEqual(put_payload("city", "Köln"), put_payload("city", "Köln".encode()))
        self.assertEqual(put_payload("city", bytearray(b"K")), put_payload("city", b"K"))
        self.assertRaises(ValueError, put_payload, "city", "\ud800")

    def test_wrong_type_is_rejected_with_argument_name(self) -> None:
        for name, arguments_ in (
            ("value", ("k", 5)),
            ("value", ("k", None)),
            ("key", (b"k", b"v")),
            ("if_version", ("k", b"v", "7")),
            ("if_version", ("k", b"v", 7.0)),
        ):
            with self.assertRaises(TypeError) as caught:
                put_payload(*arguments_)  # type: ignore[arg-type]
            self.assertTrue(str(caught.exception).startswith(f"{name} must be "), caught.exception)
        self.assertRaises(TypeError, delete_payload, 5)
        self.assertRaises(ValueError, delete_payload, "k", INT64_MAX + 1)
        self.assertIsNotNone(decode_operation(put_payload("k", b"v", True)))

    def test_foreign_result_raises_value_error(self) -> None:
        """A put may have been sent to a resource manager that is not a key-value store."""
        for wrong in (b"", b"99 seats left", b"\x94\xc3\x05\x00\xa1\xff"):
            self.assertRaises(ValueError, decode_result, wrong)
            self.assertRaises(ValueError, decode_snapshot, wrong)

"""Tests of the adapter option parser."""

from collections.abc import Callable

from twisted.trial import unittest

from txvbcast.adapters.options import AdapterOptions
from txvbcast.config.schema import OPTIONS, Key, compose, section


class OptionsTests(unittest.TestCase):
    """Accepted and rejected values, and their error messages."""

    def assert_rejected(self, take: Callable[[], object], *words: str) -> None:
        """Assert that ``take`` raises ValueError with a message that contains all of ``words``."""
        text = str(self.assertRaises(ValueError, take))
        for word in words:
            self.assertIn(word, text)

    def test_missing_options_return_defaults(self) -> None:
        given = AdapterOptions({})
        self.assertEqual(given.text("a", "b"), "b")
        self.assertIsNone(given.text_or_none("a"))
        self.assertEqual(given.url("a", "http://1.2.3.4"), "http://1.2.3.4")
        self.assertIs(given.flag("a", True), True)
        self.assertEqual(given.duration_s("a", "250ms"), 0.25)
        self.assertEqual(given.number("a", 3, 1, 5), 3)
        self.assertEqual(given.texts("a", ("b",)), ("b",))
        self.assertEqual(given.choice("a", ("b", "c"), "c"), "c")

    def test_valid_options_are_returned(self) -> None:
        given = AdapterOptions(
            {"t": "x", "u": "https://[::1]:80/", "f": False, "d": "2m", "n": 5, "l": ["x", "y"], "c": "b"}
        )
        self.assertEqual(given.text("t", "b"), "x")
        self.assertEqual(given.text_or_none("t"), "x")
        self.assertEqual(given.url("u", "http://a"), "https://[::1]:80/")
        self.assertIs(given.flag("f", True), False)
        self.assertEqual(given.duration_s("d", "1s"), 120.0)
        self.assertEqual(given.number("n", 3, 1, 5), 5)
        self.assertEqual(given.texts("l"), ("x", "y"))
        self.assertEqual(given.choice("c", ("a", "b"), "a"), "b")
        given.finish()

    def test_missing_required_option_is_rejected(self) -> None:
        self.assert_rejected(lambda: AdapterOptions({}).text("socket"), "socket", "a value is required")
        self.assert_rejected(lambda: AdapterOptions({"socket": None}).text("socket"), "socket", "a value is required")

    def test_empty_or_non_string_value_is_rejected(self) -> None:
        for value in ("", 3, ["a"], True):
            self.assert_rejected(
                lambda value=value: AdapterOptions({"a": value}).text("a", "b"), "a: expected a string"
            )
            self.assert_rejected(
                lambda value=value: AdapterOptions({"a": value}).text_or_none("a"), "a: expected a string"
            )

    def test_unquoted_number_is_shown_as_written_with_hint_to_quote(self) -> None:
        text = "vbcast: {v: 1.10, l: [a, 2.0], n: 5}"
        wanted = section({"vbcast": Key(OPTIONS, required=True)})
        options = wanted.read(compose(text, "file", wanted))["vbcast"]
        self.assertEqual((options["v"], str(options["v"]), f"{options['v']}"), (1.1, "1.10", "1.10"))
        self.assert_rejected(
            lambda: AdapterOptions(options).text("v"), 'v: expected a string, got 1.10: put it in quotes, as in "1.10"'
        )
        self.assert_rejected(
            lambda: AdapterOptions(options).text("n"), 'n: expected a string, got 5: put it in quotes, as in "5"'
        )
        self.assert_rejected(
            lambda: AdapterOptions(options).texts("l"), "got ['a', 2.0]: put it in quotes, as in \"2.0\""
        )
        self.assert_rejected(lambda: AdapterOptions({"a": True}).text("a"), 'put it in quotes, as in "true"')

    def test_non_boolean_flag_is_rejected(self) -> None:
        for value in ("yes", 1, 0):
            self.assert_rejected(
                lambda value=value: AdapterOptions({"a": value}).flag("a", True), "a: expected true or false"
            )

    def test_duration_without_unit_or_below_minimum_is_rejected(self) -> None:
        self.assert_rejected(
            lambda: AdapterOptions({"a": 5}).duration_s("a", "1s"), "a: expected a duration with its unit"
        )
        self.assert_rejected(lambda: AdapterOptions({"a": "5"}).duration_s("a", "1s"), "a: ", "no unit")
        self.assert_rejected(
            lambda: AdapterOptions({"a": "0s"}).duration_s("a", "1s"), "a: expected at least 0.001s, got 0s"
        )
        self.assertEqual(AdapterOptions({"a": "0s"}).duration_s("a", "1s", least_s=0.0), 0.0)

    def test_number_out_of_range_or_not_integer_is_rejected(self) -> None:
        for value in (0, 6, True):
            wanted = "a: expected a whole number from 1 to 5"
            self.assert_rejected(lambda value=value: AdapterOptions({"a": value}).number("a", 3, 1, 5), wanted)
        self.assert_rejected(lambda: AdapterOptions({"a": 2.5}).number("a", 3, 1, 5), "a: expected a whole number")

    def test_invalid_string_list_is_rejected(self) -> None:
        for value in ([""], [1], [["a"]]):
            self.assert_rejected(
                lambda value=value: AdapterOptions({"a": value}).texts("a"), "a: expected a list of strings"
            )
        self.assert_rejected(lambda: AdapterOptions({"a": "x"}).texts("a"), "a: expected a list of strings")

    def test_value_outside_choices_is_rejected(self) -> None:
        for value in ("d", "", 1):
            self.assert_rejected(
                lambda value=value: AdapterOptions({"a": value}).choice("a", ("b", "c"), "b"), "a: expected one of b, c"
            )

    def test_invalid_url_is_rejected(self) -> None:
        for value in (
            "169.254.169.254",
            "ftp://host",
            "http://",
            "http://host/path",
            "http://host?x=1",
            "http://host#x",
            "http://me:secret@host",
            "http://host:0",
            "http://host:99999",
            "http://host:x",
            "http://[::1",
            "http://[::g]",
            "http://a host",
            "http://hôst",
            "http://a,b",
        ):
            self.assert_rejected(
                lambda value=value: AdapterOptions({"a": value}).url("a", "http://b"), "a: expected a URL", value
            )

    def test_unknown_option_is_rejected_with_list_of_known_ones(self) -> None:
        given = AdapterOptions({"b": 1, "a": "x"})
        given.text("a", "y")
        given.flag("c", True)
        self.assert_rejected(given.finish, "b: unknown option; expected one of: a, c")
        self.assert_rejected(AdapterOptions({"b": 1}).finish, "expected one of: none")

"""Tests of the configuration of actions, and of the validation of their arguments."""

from pathlib import Path

from twisted.trial import unittest

from tests.docs.pages import DOCS, blocks
from tests.docs.test_configuration import LEAST
from txvbcast.actions import runner, state
from txvbcast.api.http.support import settings_of
from txvbcast.config.actions import ARGUMENT_CHARS_MAX, ActionConfig
from txvbcast.config.file import parse
from txvbcast.config.settings import ACTIONS_MAX
from txvbcast.config.units import format_size
from txvbcast.errors import ConfigError
from txvbcast.wire.actions import INPUT_BYTES_MAX


class ConfigTests(unittest.SynchronousTestCase):
    def test_all_keys_are_read(self) -> None:
        text = "{check: [c], apply: [a, x], abort: [b], timeout: 2s, output_limit: 1KiB, missed: skip, args: {v: '.'}}"
        expected = ActionConfig(("a", "x"), ("c",), ("b",), 2.0, 1024, "skip", {"v": "."}, Path("/etc"))
        self.assertEqual(parse(f"{LEAST}actions: {{one: {text}}}", "/etc/f").actions, {"one": expected})

    def test_invalid_action_is_reported_with_its_line_and_key(self) -> None:
        for text, problem in (
            ("a: {check: [c]}", "actions.a: the key 'apply' is missing"),
            ("a: {apply: x y}", "actions.a.apply: expected a list"),
            ("a: {apply: [x], check: []}", "actions.a.check: expected a program"),
            ("a: {apply: [x], timeout: 0s}", "actions.a.timeout: expected at least 100ms"),
            ("a: {apply: [x], missed: some}", "actions.a.missed: expected one of all, latest, skip"),
            ("a: {apply: [x], args: {v: '('}}", "actions.a.args.v: is not a valid regular expression"),
            ("a: {apply: [x], args: {v: '(?a)(?u)a'}}", "actions.a.args.v: is not a valid regular expression"),
            ("a: {apply: [x], args: {a-b: x}}", "actions.a.args: expected a name of"),
            ("a: {apply: [x], args: {v: x, V: x}}", "actions.a.args: two names differ only in case"),
            ("../a: {apply: [x]}", "actions: expected a name of"),
        ):
            error = self.assertRaises(ConfigError, parse, f"{LEAST}actions: {{{text}}}", "f")
            self.assertIn(f"f:7: {problem}", str(error))

    def test_arguments_must_be_declared_and_match_in_full(self) -> None:
        action = ActionConfig(("a",), args={"version": "[0-9.]+", "note": "(?s).*"})
        for given, problem in (
            ({"version": "1.2"}, ""),
            ({}, "argument version is required, and must match [0-9.]+"),
            ({"version": "1.2\n"}, "argument version must match [0-9.]+"),
            ({"version": "1", "PATH": "/"}, "unknown argument 'PATH'; the action declares: version, note"),
            ({"version": "1", "note": "\0"}, "argument note must be at most 1024 characters long, without NUL"),
        ):
            self.assertEqual(action.argument_problem(given), problem)

    def test_diagnostic_bundle_omits_the_arguments_of_commands(self) -> None:
        settings, words = settings_of(parse(f"{LEAST}actions: {{a: {{apply: [x, secret]}}}}", "f"), ())
        self.assertEqual((settings["actions"]["a"]["apply"], words), (["x", "(redacted)"], ["secret"]))

    def test_documented_examples_and_limits_match_the_code(self) -> None:
        text = (DOCS / "operations/actions.md").read_text() + (DOCS / "reference/actions.md").read_text()
        for example in blocks(text, "yaml"):
            self.assertTrue(parse(LEAST + example, "f").actions)
        for phrase in (
            f"up to {ACTIONS_MAX} actions",
            f"at most {format_size(INPUT_BYTES_MAX)} of input",
            f"at most {ARGUMENT_CHARS_MAX} characters",
            f"{state.RUNS_KEPT} runs with {format_size(state.INPUT_BYTES_KEPT)} of input",
            f"up to {runner.STOP_S:g} seconds",
        ):
            self.assertIn(phrase, " ".join(text.split()))

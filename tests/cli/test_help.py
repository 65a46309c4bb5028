"""The lists of commands in the help."""

import re

import click
from twisted.trial import unittest

from txvbcast.cli.main import COMMANDS, SECTIONS, root


def help_of(command):
    return command.get_help(click.Context(command, terminal_width=78))


def groups(command):
    if isinstance(command, click.Group):
        yield command
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from groups(command.get_command(context, name))


class HelpTests(unittest.SynchronousTestCase):
    def test_each_command_is_in_one_section(self):
        self.assertCountEqual([name for names in SECTIONS.values() for name in names], COMMANDS)
        self.assertIn("Planned pauses:\n  inactive ", help_of(root))

    def test_scripts_find_all_commands_after_the_usual_heading(self):
        listing = help_of(root).partition("\nCommands:\n")[2]
        self.assertCountEqual(re.findall(r"(?m)^  (\S+)", listing), COMMANDS)

    def test_no_summary_is_cut_off(self):
        for group in groups(root):
            self.assertNotRegex(help_of(group), r"[a-z,:]\.\.\.(\n|$)")

    def test_help_says_how_to_start_a_node(self):
        self.assertIn("twistd -n vbcast --config", help_of(root))

"""The command reference is current, and commands quoted in the manual exist."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator

import click
from twisted.trial import unittest

from tests.docs.pages import DOCS, PAGES, blocks, code
from txvbcast.cli.main import COMMANDS, root

CLI_PAGE = DOCS / "reference/cli.md"
HELP_COLUMNS = 100


def commands(page: str) -> Iterator[list[str]]:
    """The command lines of ``vbcast`` on a page, as words; what the command itself runs is left out."""
    lines = [line for block in blocks(page) for line in block.splitlines()]
    for line in [*code(page), *lines]:
        if re.match(r"vbcast( |$)", line):
            words = shlex.split(line.replace(" …", ""))
            yield words[1 : words.index("--")] if "--" in words else words[1:]


def resolve(words: list[str]) -> None:
    """Walk from ``vbcast`` to the command that ``words`` name.

    :raises AssertionError: there is no such command, or it has no such option.
    """
    command: click.Command = root
    place = 0
    options = _options(command)
    while place < len(words):
        word = words[place]
        place += 1
        if word.startswith("--"):
            assert word in options, f"{command.name} has no option {word}: {words}"
            place += 0 if options[word].is_flag else 1
        elif isinstance(command, click.Group):
            found = command.get_command(click.Context(command), word)
            assert found is not None, f"{command.name} has no command {word}: {words}"
            command, options = found, _options(found)


def _options(command: click.Command) -> dict[str, click.Option]:
    options = [each for each in command.params if isinstance(each, click.Option)]
    named = {name: option for option in options for name in (*option.opts, *option.secondary_opts)}
    return {**named, "--version": click.Option(["--version"], is_flag=True)}


def cli_page() -> str:
    """``docs/reference/cli.md`` as the commands are now."""
    lines = [
        "# The commands",
        "",
        "<!-- Generated from the commands: TXVBCAST_REWRITE_DOCS=1 python -m twisted.trial tests.docs.test_cli -->",
        "",
        "What each command says with `--help`. `--node` and `--json` may stand before or behind a command's name. Exit",
        "codes are told in [running.md](../operations/running.md#exit-codes).",
    ]
    context = click.Context(root, info_name="vbcast", terminal_width=HELP_COLUMNS, **root.context_settings)
    for name, command, inner in _walk("vbcast", root, context):
        lines += ["", f"## {name}", "", "```text", command.get_help(inner), "```"]
    return "\n".join(lines) + "\n"


def _walk(
    name: str, command: click.Command, context: click.Context
) -> Iterator[tuple[str, click.Command, click.Context]]:
    yield name, command, context
    if isinstance(command, click.Group):
        for inner in command.list_commands(context):
            found = command.get_command(context, inner)
            if found is not None:
                yield from _walk(f"{name} {inner}", found, click.Context(found, parent=context, info_name=inner))


#: Made here, before a test changes a constant that a help text tells of.
CLI_NOW = cli_page()
if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    CLI_PAGE.write_text(CLI_NOW)


class CommandTests(unittest.TestCase):
    """What pages tell to type can be typed."""

    def test_cli_page(self) -> None:
        """It is what the commands say of themselves."""
        self.assertEqual(CLI_PAGE.read_text(), CLI_NOW, "TXVBCAST_REWRITE_DOCS=1 writes it anew")

    def test_every_command_is_there(self) -> None:
        """None is missing because its module is."""
        text = CLI_PAGE.read_text()
        self.assertEqual([name for name in COMMANDS if f"\n## vbcast {name}\n" not in text], [])

    def test_commands(self) -> None:
        """Commands and options exist."""
        found = [words for page in PAGES if page != CLI_PAGE for words in commands(page.read_text())]
        self.assertGreater(len(found), 20)
        for words in found:
            resolve(words)

    def test_resolve(self) -> None:
        """What does not exist is found."""
        for words in (
            ["keys"],
            ["kv", "fetch"],
            ["kv", "get", "--mode"],
            ["--verbose"],
            ["inactive", "run", "--shell"],
        ):
            self.assertRaises(AssertionError, resolve, words)

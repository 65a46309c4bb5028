"""The command reference is current, and commands quoted in the manual exist."""

from __future__ import annotations

import inspect
import os
import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator

import click
from twisted.trial import unittest

from tests.docs.pages import DOCS, PAGES, blocks, code
from txvbcast.cli.main import COMMANDS, root

CLI_PAGE = DOCS / "reference/cli.md"
HELP_COLUMNS = 100
#: An option is described only once if this many commands share it.
COMMON_MIN = 3
#: The guides that cover a command's description. The reference keeps its summary and exit codes, and links to them.
GUIDES = {
    "create": "getting-started.md#three-hosts",
    "init": "operations/running.md#generating-all-files-on-one-machine",
    "join": "operations/membership.md#adding-a-node",
    "reload": "reference/configuration.md#reloading",
    "cert revoke": "operations/security.md#withdrawing-credentials",
    "kv lock": "development/key-value-store.md#locks",
    "kv txn": "reference/http-api.md#multi-key-transactions",
    "inactive run": "operations/planned-pauses.md#announcing-from-a-script",
    "hook libvirt": "adapters/libvirt.md#migration-hook",
    "backup": "operations/backup-restore.md#taking-a-backup",
    "restore": "operations/backup-restore.md#restoring-a-backup",
    "action": "operations/actions.md",
    "platform": "operations/planned-pauses.md#set-up",
    "platform setup": "operations/planned-pauses.md#set-up",
    "members add": "operations/membership.md#adding-a-node-without-a-signer",
    "members force-quorum": "operations/recovery.md#permanent-loss-of-a-majority",
    "members invite": "operations/membership.md#adding-a-node",
    "members remove": "operations/membership.md#removing-a-node",
    "members replace": "operations/recovery.md#quorum-lost-with-the-disks",
    "user": "operations/security.md",
    "user add": "operations/security.md#client-authentication",
    "role": "operations/security.md#users-and-roles",
    "new-disk": "operations/recovery.md#restored-disk-or-vm-snapshot",
    "support": "operations/troubleshooting.md#support-bundle",
    "bench rate": "contributing/benchmarking.md#throughput-and-latency",
    "bench absence": "contributing/benchmarking.md#absences",
    "bench freeze": "contributing/benchmarking.md#a-freeze-as-a-stock-client-sees-it",
    "bench distance": "contributing/benchmarking.md#requests-and-catch-up-beside-etcd",
    "bench size": "contributing/benchmarking.md#large-stores",
    "bench etcd-api": "contributing/benchmarking.md#etcd-api",
    "bench kubernetes": "contributing/benchmarking.md#kubernetes",
    "bench snapshots": "contributing/benchmarking.md#snapshots",
    "bench targets": "contributing/benchmarking.md#targets",
    "bench floods": "contributing/benchmarking.md#overload",
}

#: The names of an option, and its description.
OptionRow = tuple[str, str]


def commands(page: str) -> Iterator[list[str]]:
    """Yield the arguments of each ``vbcast`` command line on a page, omitting anything after ``--``."""
    lines = [line for block in blocks(page) for line in block.replace("\\\n", "").splitlines()]
    for line in [*code(page), *lines]:
        if re.match(r"vbcast( |$)", line):
            words = shlex.split(line.replace(" …", ""))
            yield words[1 : words.index("--")] if "--" in words else words[1:]


def resolve(words: list[str]) -> None:
    """Resolve ``words`` to a ``vbcast`` command and its options.

    :raises AssertionError: if the command or one of the options does not exist.
    """
    command: click.Command = root
    index = 0
    options = _options(command)
    while index < len(words):
        word = words[index]
        index += 1
        if word.startswith("--"):
            assert word in options, f"{command.name} has no option {word}: {words}"
            index += 0 if options[word].is_flag else 1
        elif isinstance(command, click.Group):
            found = command.get_command(click.Context(command), word)
            assert found is not None, f"{command.name} has no command {word}: {words}"
            command, options = found, _options(found)


def _options(command: click.Command) -> dict[str, click.Option]:
    options = [each for each in command.params if isinstance(each, click.Option)]
    named = {name: option for option in options for name in (*option.opts, *option.secondary_opts)}
    return {**named, "--version": click.Option(["--version"], is_flag=True)}


def cli_page() -> str:
    """Generate ``docs/reference/cli.md`` from the current help texts."""
    context = click.Context(root, info_name="vbcast", terminal_width=HELP_COLUMNS, **root.context_settings)
    found = list(_walk("vbcast", root, context))
    common = _common_options(row for _, command, inner in found for row in _option_rows(command, inner))
    formatter = context.make_formatter()
    formatter.write_dl(sorted(common))
    without_json = [
        f"`{name}`"
        for name, command, _ in found
        if not isinstance(command, click.Group) and "--json" not in _options(command)
    ]
    lines = [
        "# Command reference",
        "",
        "<!-- Generated from the commands: TXVBCAST_REWRITE_DOCS=1 python -m twisted.trial tests.docs.test_cli -->",
        "",
        "This page lists every command. `-h` or `--help` prints the same text, and further details in place of a",
        "link. See also the [exit codes](../operations/running.md#exit-codes).",
        "",
        "## Common options",
        "",
        "A command's usage line names those of these options that it accepts, apart from `--json`. All commands accept",
        f"that except {', '.join(without_json[:-1])} and {without_json[-1]}.",
        "`--node` and `--json` may come before or after the command name.",
        "",
        f"```text\n{formatter.getvalue()}```",
    ]
    described: dict[OptionRow, str] = {}
    for name, command, inner in found:
        is_alias = (command.help or "").startswith("Alias for ")
        text = command.help if is_alias else f"```text\n{_help(command, inner, common, described)}```"
        lines += ["", f"## {name}", "", text]
        if guide := GUIDES.get(name.removeprefix("vbcast ")):
            lines += ["", f"See the [guide](../{guide})."]
    return "\n".join(lines) + "\n"


def _option_rows(command: click.Command, context: click.Context) -> list[OptionRow]:
    """Return the rows of a command's table of options, without ``--help``. An alias has none of its own."""
    if (command.help or "").startswith("Alias for "):
        return []
    options = [each for each in command.params if isinstance(each, click.Option)]
    return [row for option in options if (row := option.get_help_record(context))]


def _common_options(rows: Iterable[OptionRow]) -> set[OptionRow]:
    """Return the most frequent description of each option, if several commands share it."""
    by_name: dict[str, OptionRow] = {}
    for row, count in Counter(rows).most_common():
        if count >= COMMON_MIN:
            by_name.setdefault(row[0].split()[0], row)
    return set(by_name.values())


def _help(
    command: click.Command, context: click.Context, common: set[OptionRow], described: dict[OptionRow, str]
) -> str:
    """Return a command's help, in which the common options are only named. Subcommands have their own sections.

    :param described: the command under which each earlier option is described. This command's options are added.
    """
    rows = _option_rows(command, context)
    name = context.command_path.removeprefix("vbcast ")
    named = [f"[{row[0].split()[0]}]" for row in rows if row in common and row[0] != "--json"]
    own = [row for row in rows if row not in common]
    arguments = [piece for piece in command.collect_usage_pieces(context) if piece != "[OPTIONS]"]
    formatter = context.make_formatter()
    if named or arguments not in ([], ["COMMAND [ARGS]..."]):  # otherwise the headings say as much
        formatter.write(" ".join([context.command_path, *named, *arguments]) + "\n")
    summary, *details = inspect.cleandoc(command.help or "").partition("\f")[0].split("\n\n")
    kept = [each for each in details if name not in GUIDES or each.startswith("Exits with")]
    with formatter.indentation():
        formatter.write_paragraph()
        formatter.write_text("\n\n".join([summary, *kept]))
        if own:
            formatter.write_paragraph()
        if new := [row for row in own if row not in described]:
            formatter.write_dl(new)
        for other in dict.fromkeys(described[row] for row in own if row in described):
            shared = ", ".join(row[0].split()[0] for row in own if described.get(row) == other)
            formatter.write_text(f"{shared}: as for {other}.")
    described |= dict.fromkeys(new, name)
    command.format_epilog(context, formatter)
    return formatter.getvalue()


def _walk(
    name: str, command: click.Command, context: click.Context
) -> Iterator[tuple[str, click.Command, click.Context]]:
    yield name, command, context
    if isinstance(command, click.Group):
        for inner in command.list_commands(context):
            found = command.get_command(context, inner)
            if found is not None and not found.hidden:
                yield from _walk(f"{name} {inner}", found, click.Context(found, parent=context, info_name=inner))


#: Generated at import time, before any test patches a constant that a help text mentions.
CLI_NOW = cli_page()
if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    CLI_PAGE.write_text(CLI_NOW)


class CommandTests(unittest.TestCase):
    def test_reference_matches_the_help_texts(self) -> None:
        self.assertEqual(CLI_PAGE.read_text(), CLI_NOW, "regenerate the page with TXVBCAST_REWRITE_DOCS=1")

    def test_reference_lists_every_command(self) -> None:
        """A command whose module is missing would silently drop out of the help."""
        text = CLI_PAGE.read_text()
        self.assertEqual([name for name in COMMANDS if f"\n## vbcast {name}\n" not in text], [])

    def test_commands_and_options_in_the_manual_exist(self) -> None:
        found = [words for page in PAGES if page != CLI_PAGE for words in commands(page.read_text())]
        self.assertGreater(len(found), 20)
        for words in found:
            resolve(words)

    def test_resolve_rejects_unknown_commands_and_options(self) -> None:
        for words in (
            ["keys"],
            ["kv", "fetch"],
            ["kv", "get", "--mode"],
            ["--verbose"],
            ["inactive", "run", "--shell"],
        ):
            self.assertRaises(AssertionError, resolve, words)

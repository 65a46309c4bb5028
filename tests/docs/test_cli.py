"""The command reference is current, and commands quoted in the manual exist."""

import os
import re
import shlex
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator

import click
from click.testing import CliRunner
from twisted.trial import unittest

from tests.docs.pages import DOCS, PAGES, blocks, code
from txvbcast.cli.main import COMMANDS, root

CLI_PAGE = DOCS / "reference/cli.md"
GENERATED = "<!-- Generated from the commands: TXVBCAST_REWRITE_DOCS=1 python -m twisted.trial tests.docs.test_cli -->"
HELP_COLUMNS = 100
#: The commands that only the changelog may name, in its upgrade steps.
REMOVED = {"kv lease keep", "bench closed", "bench states", "bench programs", "bench --peers", "bench rate --peers"}
#: The options that the reference shows once, as a command's help has them. An option with another text stays in place.
COMMON_OPTIONS = {
    "--node HOST:PORT": "HTTP address of a node, or several (A,B) to try in order. "
    "Default: $VBCAST_NODE, this machine's only node, or 127.0.0.1:8412.",
    "--timeout DURATION": "Request timeout. [default: 5s]",
    "--json": "Print only JSON on stdout.",
    "-h, --help": "Show this message and exit.",
}
#: The reference describes an option only once if its text has this many words, and its repetitions have this many.
SHARED_WORDS_MIN, REPEATED_WORDS_MIN = 5, 6
OPTION = re.compile(r"\n  (?P<option>-\S+(?: \S+)*)(?P<meaning>.*(?:\n   .*)*)")
#: The guides to which the reference links, after a command's help.
GUIDES = {
    "create": "getting-started.md#three-hosts",
    "init": "operations/running.md#generating-all-files-on-one-machine",
    "join": "operations/membership.md#adding-a-node",
    "reload": "reference/configuration.md#reloading",
    "cert revoke": "operations/security.md#withdrawing-credentials",
    "kv lock": "development/key-value-store.md#locks",
    "kv lead": "development/leaders.md#any-program",
    "kv txn": "reference/http-api.md#multi-key-transactions",
    "inactive run": "operations/planned-pauses.md#announcing-from-a-script",
    "hook libvirt": "adapters/libvirt.md#migration-hook",
    "hook libvirt-turn": "adapters/libvirt.md#one-migration-at-a-time",
    "backup": "operations/backup-restore.md#taking-a-backup",
    "restore": "operations/backup-restore.md#restoring-a-backup",
    "action": "operations/actions.md",
    "platform": "operations/planned-pauses.md#set-up",
    "platform setup": "operations/planned-pauses.md#set-up",
    "members add": "reference/membership.md#adding-a-node-without-a-signer",
    "members force-quorum": "operations/recovery.md#permanent-loss-of-a-majority",
    "members invite": "operations/membership.md#adding-a-node",
    "members remove": "operations/membership.md#removing-a-node",
    "members replace": "operations/recovery.md#quorum-lost-with-the-disks",
    "user": "operations/security.md",
    "user add": "operations/security.md#client-authentication",
    "role": "operations/security.md#users-and-roles",
    "new-disk": "operations/recovery.md#restored-disk-or-vm-snapshot",
    "support": "operations/troubleshooting.md#support-bundle",
    "bench": "contributing/benchmarking.md",
}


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


def command_reference() -> str:
    """Generate the command reference from the current help texts. It lists the benchmarks without their own help."""
    context = click.Context(root, info_name="vbcast", terminal_width=HELP_COLUMNS, **root.context_settings)
    helps = {
        name: without_common_options(command.get_help(inner))
        for name, command, inner in _walk("vbcast", root, context)
        if not name.startswith("vbcast bench ")
    }
    shared = shared_options(helps.values())
    lines = [
        "# Command reference",
        "",
        GENERATED,
        "",
        "This page has the help of every command, except the individual benchmarks, which have `--help` too. A",
        "command without a usage line takes only options or a subcommand. See also the",
        "[exit codes](processes.md#exit-codes).",
        "",
        *contents(helps["vbcast"]),
        "",
        "## Common options",
        "",
        "The entries below omit these options. A command's `-h` or `--help` shows which of them it takes. `--node`",
        "and `--json` may come before or after the command name.",
        "",
        "| option | meaning |",
        "| --- | --- |",
        *(f"| `{option}` | {meaning} |" for option, meaning in COMMON_OPTIONS.items()),
        "",
        "## Shared options",
        "",
        "The entries below only name these options, after `Shared:`.",
        "",
        *(f"- `{option}`: {meaning}" for option, meaning in shared.items()),
    ]
    for name, whole in helps.items():
        text = entry(name, whole, shared)
        is_sentence = re.fullmatch(r"  [^\n<*_$]*", text)  # it needs no layout, and has no markup
        lines += ["", f"## {name}", "", text.strip() if is_sentence else f"```text\n{text}\n```"]
        if guide := GUIDES.get(name.removeprefix("vbcast ")):
            lines += ["", f"See the [guide](../{guide})."]
    return "\n".join(lines) + "\n"


def contents(root_help: str) -> list[str]:
    """Return a list item for each topic of ``vbcast --help``, with links to its commands."""
    items = []
    for topic, listed in re.findall(r"(?m)^ (\w.*):((?:\n  .*)+)", root_help):
        links = (f"[{name}](#vbcast-{name})" for name in re.findall(r"\n  (\S+)", listed))
        items.append(f"- {topic}: {', '.join(links)}")
    return items


def entry(name: str, text: str, shared: dict[str, str]) -> str:
    """Return a command's help without the parts that the page has elsewhere."""
    if name != "vbcast bench":  # any other group's commands follow it, each with its summary
        text = text.partition("\n\nCommands:")[0]
    usage, _, text = text.partition("\n\n")
    arguments = re.sub(r" \[?COMMAND]? \[ARGS]\.\.\.$", "", usage.partition(" [OPTIONS]")[2])
    about, _, options = text.partition("\n\nOptions:")
    if name == "vbcast":  # the introduction links to all exit codes
        about = about.partition("\n\n  Exit codes:")[0]
    flags = []
    for found in OPTION.finditer(options):
        option, meaning = _described(found)
        if shared.get(option) == meaning:
            flags.append(option.split()[0])
            options = options.replace(found[0], "")
    if flags:
        listed = f"Shared: {', '.join(flags)}"
        options += "\n" + textwrap.indent(textwrap.fill(listed, HELP_COLUMNS - 2, break_on_hyphens=False), "  ")
    parts = (name + arguments if arguments else "", about, options.removeprefix("\n"))
    return "\n\n".join(part for part in parts if part)


def without_common_options(text: str) -> str:
    """Remove the common options from a command's help, and the heading "Options" if no other option remains."""
    common = {f"{option} {meaning}" for option, meaning in COMMON_OPTIONS.items()}
    for option in re.findall(r"\n  -.*(?:\n   .*)*", text):
        if " ".join(option.split()) in common:
            text = text.replace(option, "")
    return re.sub(r"\n\nOptions:(?=\n\n|$)", "", text)


def shared_options(helps: Iterable[str]) -> dict[str, str]:
    """Return the meanings of the options that several commands describe alike. Each flag has only its commonest one."""
    counts = Counter(_described(found) for text in helps for found in OPTION.finditer(text))
    shared: dict[str, tuple[str, str]] = {}
    for (option, meaning), count in counts.most_common():
        words = len(meaning.split())
        if words >= SHARED_WORDS_MIN and (count - 1) * words >= REPEATED_WORDS_MIN and option not in COMMON_OPTIONS:
            shared.setdefault(option.split()[0], (option, meaning))
    return dict(sorted(shared.values()))


def _described(found: re.Match[str]) -> tuple[str, str]:
    return found["option"], " ".join(found["meaning"].split())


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
REFERENCE = command_reference()
if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    CLI_PAGE.write_text(REFERENCE)


class CommandTests(unittest.TestCase):
    def test_reference_matches_the_help_texts(self) -> None:
        self.assertEqual(CLI_PAGE.read_text(), REFERENCE, "regenerate the page with TXVBCAST_REWRITE_DOCS=1")

    def test_reference_lists_every_command(self) -> None:
        """A command whose module is missing would silently drop out of the help."""
        text = CLI_PAGE.read_text()
        self.assertEqual([name for name in COMMANDS if f"\n## vbcast {name}\n" not in text], [])

    def test_contents_link_to_every_command(self) -> None:
        linked = re.findall(r"\]\(#vbcast-([\w-]+)\)", CLI_PAGE.read_text())
        self.assertEqual(sorted(linked), sorted(COMMANDS))

    def test_reference_has_all_that_the_help_option_prints_except_the_common_options(self) -> None:
        page = CLI_PAGE.read_text()
        shared = {flag: f"{flag}{rest} {text}" for flag, rest, text in re.findall(r"(?m)^- `(-\S+)(.*?)`: (.*)$", page)}
        entries = dict(re.findall(r"(?s)\n## vbcast ([^\n]+)\n(.*?)(?=\n```\n|\n## |$)", page))
        self.assertEqual(len(entries), page.count("\n## vbcast "))
        for name, text in entries.items():
            ran = CliRunner().invoke(root, [*name.split(), "--help"], prog_name="vbcast", terminal_width=HELP_COLUMNS)
            printed = without_common_options(ran.output.partition("\n\nCommands:")[0].rstrip())
            usage, _, rest = printed.partition("\n\n")
            about, _, options = rest.partition("\n\nOptions:")
            own, _, flags = text.partition("  Shared: ")
            expanded = " ".join([*own.split(), *(shared[flag] for flag in flags.replace(",", "").split())])
            parts = [about, *(found[0] for found in OPTION.finditer(options))]
            if "COMMAND" not in usage and not usage.endswith("[OPTIONS]"):
                parts.append(usage.removeprefix("Usage: ").replace(" [OPTIONS]", ""))
            self.assertEqual([part for part in parts if " ".join(part.split()) not in expanded], [], name)

    def test_only_options_with_the_common_text_are_removed(self) -> None:
        usage, own = "Usage: x\n\nOptions:", "\n  --json  Print a report,\n          as JSON."
        common = "\n  --json  Print only JSON\n          on stdout.\n  -h, --help  Show this message and exit."
        self.assertEqual(without_common_options(usage + own + common), usage + own)
        self.assertEqual(without_common_options(f"{usage}{common}\n\nCommands:"), "Usage: x\n\nCommands:")

    def test_every_common_option_is_in_the_help_of_a_command(self) -> None:
        ran = CliRunner().invoke(root, ["kv", "get", "--help"], prog_name="vbcast", terminal_width=HELP_COLUMNS)
        for option, meaning in COMMON_OPTIONS.items():
            self.assertIn(f"{option} {meaning}", " ".join(ran.output.split()))

    def test_commands_and_options_in_the_manual_exist(self) -> None:
        found = [(page, words) for page in PAGES if page != CLI_PAGE for words in commands(page.read_text())]
        self.assertGreater(len(found), 20)
        for page, words in found:
            if page.name != "CHANGELOG.md" or " ".join(words) not in REMOVED:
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

"""The pages say what is so: paths, links, commands, keys, codes and examples.

``TXVBCAST_REWRITE_DOCS=1`` writes ``docs/cli.md`` anew.
"""

from __future__ import annotations

import http.client
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
import time
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import attrs
import click
from twisted.internet.testing import MemoryReactorClock
from twisted.trial import unittest

from tests import ROOT
from tests.adapters.recording_sink import surroundings
from tests.cluster.load import Submission, put
from tests.cluster.running import ClusterCase, tolerate_stalls, wait_for_lowest_master
from tests.tiers import extended
from txvbcast.adapters import BUILT_IN
from txvbcast.api.etcd.proto.services import STREAMING, UNARY
from txvbcast.api.http.app import HttpApi
from txvbcast.api.http.problems import KINDS
from txvbcast.api.interfaces import HttpLimits
from txvbcast.api.native import permissions
from txvbcast.api.native.kv import WATCHES_MAX
from txvbcast.cli.exit_codes import ExitCode
from txvbcast.cli.local_cluster import LocalCluster, claim_base_port
from txvbcast.cli.main import COMMANDS, root
from txvbcast.config import CHANGE_KINDS, EVENT_KINDS, LOG_PARTS, Config, HookConfig
from txvbcast.config.file import load, parse
from txvbcast.config.validation import HOOKS_MAX
from txvbcast.core.catchup import WINDOW_BYTES, WINDOW_ENTRIES
from txvbcast.core.estimator import FIXED_S
from txvbcast.core.follower import AHEAD_MAX
from txvbcast.core.journal import RUNS_MAX
from txvbcast.errors import ConfigError
from txvbcast.kv import history
from txvbcast.kv.txn_results import KEYS_MAX, VALUES_BYTES_MAX
from txvbcast.managers import users
from txvbcast.node import hook_process, hooks
from txvbcast.security import passwords
from txvbcast.security.permissions import BUILT_IN as BUILT_IN_ROLES
from txvbcast.security.requirements import Requirement
from txvbcast.wire.kv import KEY_CHARS_MAX
from txvbcast.wire.kv_operations import OPERATIONS_MAX

DOCS = ROOT / "docs"
CLI_PAGE = DOCS / "cli.md"
EXAMPLES = ROOT / "examples"
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted(DOCS.rglob("*.md")), *sorted(EXAMPLES.rglob("*.md"))]
HELP_COLUMNS = 100
#: What a page calls a path: something under one of these.
_PATH = re.compile(
    r"(txvbcast|tests|docs|examples|scripts|twisted|\.ci)/[\w.*/-]*|(README|CHANGELOG)\.md|\w+\.(toml|txt)"
)


# --- reading pages -----------------------------------------------------------------------


def blocks(page: str, language: str = "") -> list[str]:
    """The fenced blocks of a language, without their fences."""
    return re.findall(rf"^```{language}\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)


def prose(page: str) -> str:
    """A page without its fenced blocks."""
    return re.sub(r"^```.*?^```$", "", page, flags=re.DOTALL | re.MULTILINE)


def code(page: str) -> list[str]:
    """What stands between backticks in the prose."""
    return re.findall(r"`([^`]+)`", prose(page).replace("\n", " "))


def rows(page: str, heading: str) -> list[list[str]]:
    """The cells of the first table below a heading, without its head."""
    _, _, rest = page.partition(f"{heading}\n")
    (lines,) = re.findall(r"\A(?:[^|\n][^\n]*\n|\n)*((?:\|[^\n]*\n)+)", rest)
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines.splitlines()[2:]]


def anchors(page: str) -> set[str]:
    """The names by which links reach the headings of a page."""
    headings = re.findall(r"^#+ (.*)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def _pattern(path: str) -> str:
    return path.rstrip("/").replace("NAME", "*")


class PathTests(unittest.TestCase):
    """What pages point to is there."""

    def test_paths(self) -> None:
        """Files and folders that are named; a name may stand for several."""
        named = [(page, text) for page in PAGES for text in code(page.read_text()) if _PATH.fullmatch(text)]
        self.assertGreater(len(named), 100)
        missing = [f"{page.name}: {text}" for page, text in named if not list(ROOT.glob(_pattern(text)))]
        self.assertEqual(missing, [])

    def test_links(self) -> None:
        """Pages, pictures and headings."""
        broken = []
        for page in PAGES:
            for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text()):
                path, _, anchor = target.partition("#")
                other = (page.parent / path) if path else page
                if "://" in target:
                    continue
                if not other.exists() or (anchor and anchor not in anchors(other.read_text())):
                    broken.append(f"{page.name}: {target}")
        self.assertEqual(broken, [])

    def test_every_page_is_named(self) -> None:
        """Whoever begins with README finds each page."""
        readme = (ROOT / "README.md").read_text()
        self.assertEqual([page.name for page in DOCS.glob("*.md") if f"](docs/{page.name})" not in readme], [])


class AdapterTests(unittest.TestCase):
    """``docs/adapters.md`` and the pages of the single adapters."""

    def test_pages(self) -> None:
        """Every adapter has one, and it is named on the first one."""
        first = (DOCS / "adapters.md").read_text()
        self.assertEqual(sorted(page.stem for page in (DOCS / "adapters").glob("*.md")), sorted(BUILT_IN))
        self.assertEqual([name for name in BUILT_IN if f"](adapters/{name}.md)" not in first], [])

    @extended
    def test_options(self) -> None:
        """Each page has a row for each option, and no other."""
        for name in BUILT_IN:
            page = (DOCS / "adapters" / f"{name}.md").read_text()
            table = page.partition("| option | value | default | meaning |\n| --- | --- | --- | --- |\n")[2]
            told = re.findall(r"^\| (\w+) \|", table.partition("\n\n")[0], re.MULTILINE)
            self.assertEqual(sorted(told), sorted(self.options(name)), name)

    def options(self, name: str) -> list[str]:
        """Those that an adapter knows, as it says when it is given another one."""
        needed: dict[str, object] = {}
        for _ in range(3):
            with self.assertRaises(ValueError) as caught:
                BUILT_IN[name].make({**needed, "no such option": 1}, surroundings(MemoryReactorClock()))
            said = str(caught.exception)
            if "needs a library" in said or "libvirt" in said:
                raise unittest.SkipTest(said)
            if "it must be given" in said:
                needed[said.partition(":")[0]] = ["x"] if "list" in said else "x"
                continue
            return said.partition("expected one of: ")[2].split(", ")
        raise AssertionError(said)


class MissionTests(unittest.TestCase):
    """``docs/mission.md``."""

    def test_rows(self) -> None:
        """Every element has code, and a test that shows it."""
        table = rows((DOCS / "mission.md").read_text(), "# The mission, element by element")
        self.assertEqual([row[0] for row in table], [str(number) for number in range(1, 25)])
        for number, _, _, where, shown in table:
            self.assertTrue(all(path.startswith("txvbcast/") for path in re.findall("`([^`]+)`", where)), number)
            self.assertTrue(all(path.startswith("tests/") for path in re.findall("`([^`]+)`", shown)), number)
            self.assertIn("`", where)
            self.assertIn("`", shown)

    def test_kinds(self) -> None:
        """Every kind of change is named, and its estimate in the protocol."""
        row = rows((DOCS / "mission.md").read_text(), "# The mission, element by element")[4]
        self.assertEqual(tuple(re.findall("`([^`]+)`", row[2])), CHANGE_KINDS)
        protocol = " ".join((DOCS / "protocol.md").read_text().split())
        self.assertIn(", ".join(f"{kind} {FIXED_S[kind]:g}" for kind in CHANGE_KINDS), protocol)


class ProtocolTests(unittest.SynchronousTestCase):
    """The bounds that no key of the configuration changes."""

    def test_bounds(self) -> None:
        """Each is the one that the core keeps."""
        page = (DOCS / "protocol.md").read_text()
        window = f"{WINDOW_ENTRIES} entries"
        table = dict(rows(page, "## 10. Defaults"))
        self.assertEqual(table["one ENTRIES"], f"{window}, about {WINDOW_BYTES >> 10} KiB")
        self.assertIn(f"up to {window} or about {WINDOW_BYTES >> 10} KiB at a time", page)
        self.assertEqual(table["orders held that cannot be appended yet"], f"{AHEAD_MAX:,}".replace(",", " "))
        self.assertEqual(table["runs of epochs in GRANT and START"], str(RUNS_MAX))


class KeyValueTests(unittest.SynchronousTestCase):
    """``docs/kv.md``."""

    def test_bounds(self) -> None:
        """Each is the one that is kept."""
        table = dict(rows((DOCS / "kv.md").read_text(), "## Limits"))
        changes = f"{history.CHANGES:,}".replace(",", " ")
        for name, said in (
            ("characters of a key", f"{KEY_CHARS_MAX}, and none is empty"),
            ("conditions, steps if they hold, and steps if not, of a transaction", f"{OPERATIONS_MAX} each"),
            ("keys that one step of a transaction reads", f"{KEYS_MAX}, or {VALUES_BYTES_MAX >> 20} MiB; "),
            ("changes that are kept", f"{changes} at least, of {history.BYTES_MAX >> 20} MiB in all at most"),
            ("watches", f"{HttpLimits().watches_max} over HTTP on each node, {WATCHES_MAX} on each connection "),
        ):
            self.assertIn(said, table[name])


# --- commands ------------------------------------------------------------------------------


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
    """``docs/cli.md`` as the commands are now."""
    lines = [
        "# The commands",
        "",
        "<!-- Generated from the commands: TXVBCAST_REWRITE_DOCS=1 python -m twisted.trial tests.test_docs -->",
        "",
        "What each command says with `--help`. `--node` and `--json` may stand before or behind a command's name. Exit",
        "codes are told in [operating.md](operating.md#exit-codes).",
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


def rights_page() -> str:
    """``docs/rights.md`` as requests are declared now."""
    http = [(f"{method} {re.sub('<(?:[^:>]*:)?([^>]*)>', _upper, path)}", need) for (method, path), need in _routes()]
    queries = [(query.__name__, need) for query, need in permissions.NEEDS.items()]
    etcd = [(path.strip("/"), method.need) for path, method in (UNARY | STREAMING).items()]
    again = "TXVBCAST_REWRITE_DOCS=1 python -m twisted.trial tests.test_docs"
    lines = [
        "# The right that each request needs",
        "",
        f"<!-- Generated from the declarations of the requests: {again} -->",
        "",
        "[security.md](security.md) tells what the rights are, and who has them.",
    ]
    clients = (
        "Transactions for a key-value store need `read` and `write` of their keys, others need `write` of all keys. "
        "The queries are those of [wire.md](wire.md)."
    )
    for heading, about, found in (
        ("HTTP", "The paths are those of [http.md](http.md).", http),
        ("The port for clients", clients, queries),
        ("etcd's protocol", "[etcd.md](etcd.md) tells which calls are served.", etcd),
    ):
        lines += ["", f"## {heading}", "", *textwrap.wrap(about, 118), "", "| request | needs |", "| --- | --- |"]
        lines += [f"| `{request}` | {need.told} |" for request, need in found]
    return "\n".join(lines) + "\n"


def _routes() -> list[tuple[tuple[str, str], Requirement]]:
    return sorted(HttpApi.route.needs.items(), key=lambda each: each[0][1])


def _upper(name: re.Match[str]) -> str:
    return name[1].upper()


RIGHTS_PAGE = DOCS / "rights.md"

if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    CLI_PAGE.write_text(CLI_NOW)
    RIGHTS_PAGE.write_text(rights_page())


class SecurityTests(unittest.SynchronousTestCase):
    """``docs/rights.md`` and ``docs/security.md``."""

    def test_rights(self) -> None:
        """The page has every request with the right that it needs."""
        self.assertEqual(RIGHTS_PAGE.read_text(), rights_page(), "TXVBCAST_REWRITE_DOCS=1 writes it anew")

    def test_roles(self) -> None:
        """Those that are always there."""
        table = rows((DOCS / "security.md").read_text(), "## Users, roles and rights")
        self.assertEqual([row[0].strip("`") for row in table[:-1]], list(BUILT_IN_ROLES))

    def test_bounds(self) -> None:
        """Each is the one that is kept."""
        table = dict(rows((DOCS / "security.md").read_text(), "### Limits"))
        self.assertEqual(users.USERS_MAX, users.ROLES_MAX)
        for name, most in (
            ("users; roles", f"{users.USERS_MAX:,} each".replace(",", " ")),
            ("tokens of a user", str(users.TOKENS_MAX)),
            ("spans of keys in a role", str(users.PERMISSIONS_MAX)),
        ):
            self.assertEqual(table[name], most)
        hashed = table["passwords that a node hashes at once, and that wait for it"]
        self.assertTrue(hashed.startswith(f"{passwords.AT_ONCE} and {passwords.WAITING_MAX}; "), hashed)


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


# --- numbers and names -------------------------------------------------------------------------

LEAST = """\
cluster: {name: a, id: b}
node: {id: 1}
listen: {peer: "127.0.0.1:1", client: "127.0.0.1:2", http: "127.0.0.1:3"}
members: [{id: 1, name: one, peer: "127.0.0.1:1"}]
data_dir: d
insecure: true
"""


def known_keys() -> set[str]:
    """Every key of a configuration, as errors tell of them."""
    known = set()
    for name in _told("[]", ""):
        told = _told(f"{name}: null", name)
        items = "[]" if "each item" in _error(f"{name}: null", name) else ""
        known |= {f"{name}{items}.{inner}" for inner in told} or {name}
    return known


def _error(text: str, key: str) -> str:
    try:
        parse(text, "f")
    except ConfigError as error:
        lines = [line for line in str(error).splitlines() if line.startswith(f"f:1: {key}: " if key else "f:1: ")]
        return lines[0]
    raise AssertionError(f"nothing is wrong with {text!r}")


def _told(text: str, key: str) -> list[str]:
    found = re.search(r"a mapping with the keys (.*), got", _error(text, key))
    return found[1].split(", ") if found else []


@extended
class FirstStepsTests(unittest.TestCase):
    """The commands of ``README.md`` and ``docs/first-steps.md``."""

    timeout = 180

    def test_commands(self) -> None:
        """They work as they are typed, one after the other, in an empty folder; only the ports are others."""
        run, stop = [text for text in blocks((ROOT / "README.md").read_text()) if "cluster/node$k" in text]
        text = "".join([run, *blocks((DOCS / "first-steps.md").read_text())])
        base, claim = claim_base_port(3)
        self.addCleanup(claim.close)
        text = re.sub(r"127\.0\.0\.1:84(\d\d)", lambda found: f"127.0.0.1:{base + int(found[1])}", text)
        text = text.replace("--nodes 3", f"--nodes 3 --base-port {base}")
        folder = Path(self.mktemp())
        folder.mkdir()
        environment = {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PYTHONPATH": str(ROOT),
            "VBCAST_NODE": f"127.0.0.1:{base + 12}",
        }
        script = f"trap '{stop}' EXIT\n{text}"
        ran = subprocess.run(["bash", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True)
        self.assertEqual(ran.returncode, 0, ran.stdout + ran.stderr)
        self.assertIn("\nhello", ran.stdout)
        self.assertIn("\nworks", ran.stdout)


class ConfigurationTests(unittest.TestCase):
    """``docs/configuration.md``."""

    def setUp(self) -> None:
        self.table = rows((DOCS / "configuration.md").read_text(), "## Keys")

    def test_keys(self) -> None:
        """Every key is told of, and no other."""
        told = {row[0] for row in self.table}
        known = known_keys()
        self.assertIn("members[].peer", known)
        self.assertEqual(told - {"estimates.KIND"}, known - {"estimates"})

    def test_defaults(self) -> None:
        """To write a default changes nothing."""
        sections: dict[str, list[str]] = {}
        for key, _, default, _ in self.table:
            name, _, inner = key.partition(".")
            if default.startswith("`") and "[]" not in name and name not in ("node", "insecure"):
                sections.setdefault(name, []).append(f"{inner}: {default.strip('`')}")
        self.assertEqual(sum(map(len, sections.values())), 26)
        text = LEAST + "".join(f"{key}{sections.pop(key)[0]}\n" for key in ("state_every", "corruption_check_interval"))
        text += "".join(f"{name}: {{{', '.join(pairs)}}}\n" for name, pairs in sections.items())
        manager = [f"{row[0].partition('.')[2]}: {row[2].strip('`')}" for row in self.table if "resource" in row[0]][:2]
        text += f"resource_managers: [{{{', '.join(manager)}}}]\n"
        self.assertEqual(self.read(text), self.read(LEAST))

    def read(self, text: str) -> Config:
        """A configuration."""
        return parse(text, "f")


class HookTests(unittest.SynchronousTestCase):
    """``docs/hooks.md``."""

    def test_bounds(self) -> None:
        """Each is the one that is kept."""
        page = " ".join((DOCS / "hooks.md").read_text().split())
        for said in (
            f"There can be {HOOKS_MAX}.",
            f"{hooks.WAITING_MAX} events can wait",
            f"SIGKILL {hook_process.GRACE_S:g} seconds later",
            f"waiting events have {hooks.STOP_S:g} seconds",
            f"longer than {hook_process.VARIABLE_CHARS_MAX} characters",
            f"up to {hook_process.PRINTED_BYTES_MAX} bytes",
            f"by default `{HookConfig((), ()).timeout_s:g}s`",
        ):
            self.assertIn(said, page)


class LogTests(unittest.SynchronousTestCase):
    """``docs/logs.md``."""

    def test_parts(self) -> None:
        """Each that can have a level of its own."""
        table = rows((DOCS / "logs.md").read_text(), "vbcast reload`.")
        self.assertEqual(tuple(row[0] for row in table), tuple(LOG_PARTS))


class OperatingTests(unittest.TestCase):
    """``docs/operating.md``."""

    def test_exit_codes(self) -> None:
        """Each has its row."""
        table = rows((DOCS / "operating.md").read_text(), "## Exit codes")
        self.assertEqual([int(row[0]) for row in table], [code.value for code in ExitCode])


class DependencyTests(unittest.TestCase):
    """``docs/dependencies.md``."""

    def test_every_one_has_its_reason(self) -> None:
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        wanted = [*project["dependencies"], *project["optional-dependencies"]["dev"]]
        names = {re.split(r"[\[<>=]", text)[0].lower() for text in wanted}
        page = (DOCS / "dependencies.md").read_text()
        told = [row[0] for heading in ("why", "only:") for row in rows(page, heading)]
        self.assertEqual({name for cell in told for name in cell.lower().split(", ")}, names)


# --- examples ------------------------------------------------------------------------------------


@attrs.frozen
class Example:
    """A request and the answer that a page promises."""

    method: str
    target: str
    body: str
    status: str
    headers: Mapping[str, str]
    answer: str


def examples(page: str) -> list[Example]:
    """The requests and answers of a page, in order."""
    texts = blocks(page, "http")
    found = []
    for asked, answered in zip(texts[::2], texts[1::2], strict=True):
        line, _, body = asked.partition("\n")
        method, target = line.split()
        head, _, answer = answered.partition("\n\n")
        status, *headers = head.splitlines()
        found.append(
            Example(
                method, target, body.strip(), status, dict(each.split(": ") for each in headers), answer.rstrip("\n")
            )
        )
    return found


def alike(text: str) -> str:
    """A JSON document as one that differs only in numbers, results, disks and clusters has it too."""
    document = json.loads(text)
    for name in ("result_b64", "disk_id", "cluster_id"):
        if name in document:
            document[name] = ""
    return re.sub(r"[0-9]+(\.[0-9]+)?", "0", json.dumps(document, sort_keys=True))


def streamed(text: str) -> dict[str, set[str]]:
    """Per kind of event the names of its members."""
    documents = [json.loads(line[6:]) for line in text.splitlines() if line.startswith("data: ")]
    return {document["kind"]: set(document) for document in documents}


class HttpTests(unittest.SynchronousTestCase):
    """``docs/http.md``."""

    def test_kinds(self) -> None:
        """Every kind of problem, with its status and title."""
        table = rows((DOCS / "http.md").read_text(), "## What goes wrong")
        self.assertEqual({row[0]: (int(row[1]), row[2]) for row in table}, KINDS)

    def test_events(self) -> None:
        """Every kind that a hook can name."""
        kinds = [row[0].split(", ") for row in rows((DOCS / "http.md").read_text(), "## Events")]
        self.assertEqual(sorted(kind for row in kinds for kind in row), sorted(EVENT_KINDS))

    def test_examples(self) -> None:
        """A cluster answers as the page says, but for numbers."""
        cluster = LocalCluster(Path(self.mktemp()).absolute(), 3, closed=True)
        self.addCleanup(cluster.stop)
        tolerate_stalls(cluster)
        cluster.start()
        wait_for_lowest_master(cluster)
        assert cluster.credentials is not None
        self.tls = cluster.credentials.context
        cluster.wait("node 1 knows how far every node is", lambda: self.knows_all(cluster[1].status()))
        page = examples((DOCS / "http.md").read_text())
        self.assertGreater(len(page), 15)
        for example in page:
            self.check(example, urlsplit(cluster[1].api.url))

    def knows_all(self, status: dict[str, Any] | None) -> bool:
        """Whether nothing is open any more."""
        return status is not None and all(member["applied"] is not None for member in status["members"])

    def check(self, example: Example, where: Any) -> None:
        """Ask, and compare."""
        connection = http.client.HTTPSConnection(where.hostname, where.port, timeout=20, context=self.tls)
        connection.request(example.method, example.target, example.body or None)
        response = connection.getresponse()
        body = response.read().decode()
        connection.close()
        said = f"{example.method} {example.target}: {response.status} {body}"
        self.assertEqual(f"{response.status} {response.reason}", example.status, said)
        for name, value in example.headers.items():
            self.assertEqual(alike(json.dumps([response.headers[name]])), alike(json.dumps([value])), said)
        kind = response.headers["Content-Type"]
        if kind == "text/event-stream":
            now = streamed(body)
            self.assertEqual({each: now[each] for each in streamed(example.answer)}, streamed(example.answer), said)
        elif "json" in kind:
            self.assertEqual(alike(body), alike(example.answer), said)
        else:
            self.assertEqual(body, example.answer, said)


class ProgramTests(unittest.TestCase):
    """The first lines of ``docs/client.md`` and ``docs/etcd.md``, beside the cluster of the README."""

    def start(self) -> LocalCluster:
        """That cluster."""
        cluster = LocalCluster(Path(self.mktemp()).absolute() / "cluster", 3, closed=True)
        self.addCleanup(cluster.stop)
        tolerate_stalls(cluster)
        cluster.start()
        wait_for_lowest_master(cluster)
        return cluster

    def run_there(self, cluster: LocalCluster, *words: str) -> str:
        """What a program says that finds nothing wrong."""
        folder = cluster.directory.parent
        done = subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=60)
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        return done.stdout

    def test_client(self) -> None:
        """It works with the first node that it names."""
        program, *_ = blocks((DOCS / "client.md").read_text(), "python")
        cluster = self.start()
        for node_id, port in ((1, 8411), (2, 8421)):
            program = program.replace(f":{port}", f":{load(cluster[node_id].config).listen.client.port}")
        self.assertEqual(self.run_there(cluster, sys.executable, "-c", program), "b'hello'\n")

    @extended
    def test_etcdctl(self) -> None:
        """It hears of addresses that it can use as well."""
        if shutil.which("etcdctl") is None:
            raise unittest.SkipTest("etcdctl is not installed: it is in Debian's package etcd-client")
        lines, *_ = blocks((DOCS / "etcd.md").read_text())
        cluster = self.start()
        addresses = [load(node.config).listen.etcd for node in cluster.nodes.values()]
        script = lines.replace("127.0.0.1:8413", str(addresses[0])) + "etcdctl member list --write-out=json\n"
        said = self.run_there(cluster, "bash", "-ec", f"export ETCDCTL_API=3\n{script}")
        self.assertTrue(said.startswith("OK\ngreeting\nhello\n"), said)
        members = json.loads(said.splitlines()[-1])["members"]
        self.assertEqual([member["clientURLs"] for member in members], [[f"https://{each}"] for each in addresses])


class EmbeddingTests(ClusterCase):
    """The program in ``docs/embedding.md``."""

    def test_program(self) -> None:
        """It runs as it stands there, on every node."""
        (program,) = blocks((DOCS / "embedding.md").read_text(), "python")
        cluster = self.make()
        path = cluster.directory / "seats.py"
        path.write_text(program)
        self.run_with(lambda node: (str(path), node.config.name))
        self.run_cluster()
        self.assertEqual(self.take(2, "2pc"), "99 seats left")
        self.assertEqual(self.take(3, "3pc"), "98 seats left")
        self.assertEqual(self.take(1, "broadcast"), "97 seats left")
        self.assertEqual(
            [self.take(node_id, "2pc") for node_id in (1, 2, 3)], [f"{n} seats left" for n in (96, 95, 94)]
        )

    def take(self, node_id: int, mode: str) -> str:
        """Take a seat; what the client hears."""
        submission: Submission = put(node_id, f"row {time.monotonic()}")
        submission.rm, submission.payload, submission.mode = "seats", b"row 7", mode
        return str(self.submit(submission).facts.get("result"))

"""An empty ``--node``, and credentials as editors and templates save them."""

import os
import textwrap
from pathlib import Path
from unittest import mock

from twisted.trial import unittest

from tests.cli.cli_case import CliCase
from tests.security.certified import directory, program
from tests.security.samples import CLUSTER
from txvbcast.client import blocking
from txvbcast.deploy.etcd_flags import assignments
from txvbcast.errors import ConfigError


def indent(path: Path) -> Path:
    path.write_text(textwrap.indent(path.read_text(), "  "))
    return path


class CommandTests(CliCase):
    async def test_empty_node_option_does_not_select_the_default_node(self) -> None:
        await self.text("kv", "put", "k", "v")
        for words in (
            ("--node", "", "kv", "delete", "k"),
            ("kv", "delete", "k", "--node="),
            ("--node", self.url, "kv", "delete", "k", "--node="),
            ("--node", "", "bench", "rate"),
        ):
            await self.fails(2, *words, says="--node: expected HOST:PORT, got ''")
        self.assertEqual(await self.text("kv", "get", "k"), "v")

    async def test_empty_node_variable_counts_as_unset(self) -> None:
        with mock.patch("txvbcast.cli.connection.failover.default_node", return_value=self.url):
            self.url, url = "", self.url
            await self.text("kv", "put", "k", "v")
        self.assertEqual(await self.text("kv", "get", "k", node=url), "v")

    async def test_freeze_hook_reports_an_empty_node_option_but_lets_the_snapshot_go_on(self) -> None:
        child = self.start("hook", "thaw", "--node", "")
        self.assertEqual(await child.done, 0)
        self.assertIn(b"expected HOST:PORT, got ''", child.err)

    async def test_key_that_exceeds_the_request_line_is_reported_as_too_long(self) -> None:
        _, _, err = await self.run_here("kv", "put", "k" * 20_000, "v")
        self.assertEqual(err, f"vbcast: a key, name or credential is too long for {self.url}; shorten it\n")

    async def test_indented_certificate_is_reported_with_its_name(self) -> None:
        path = indent(directory(Path(self.mktemp()), CLUSTER).files("admin").certificate)
        with mock.patch.dict(os.environ, VBCAST_CERT=str(path)):
            node = self.url.removeprefix("http://")
            for nodes in (node, f"{node},{node}"):
                await self.fails(2, "kv", "get", "k", says=f"{path}: OpenSSL cannot read", node=nodes)


class CredentialTests(unittest.TestCase):
    def setUp(self) -> None:
        self.certs = directory(Path(self.mktemp()), CLUSTER)

    def test_token_may_end_with_a_line_end_but_not_contain_one(self) -> None:
        for ending in ("\n", "\r", "\r\n"):
            self.assertEqual(program(self.certs, None, f"secret{ending}").token, "secret")
            settings = assignments(Path("libvirt.env"), f"VBCAST_TOKEN=secret{ending}\nWATCH=a=b{ending}")
            self.assertEqual(dict(settings), {"VBCAST_TOKEN": "secret", "WATCH": "a=b"})
        self.assertRaises(ConfigError, program, self.certs, None, "one\ntwo")

    def test_library_reports_an_indented_certificate_before_it_dials(self) -> None:
        path = indent(self.certs.files("admin").certificate)
        error = self.assertRaises(ConfigError, blocking.connect, "127.0.0.1:1", tls=program(self.certs))
        self.assertIn(f"{path}: OpenSSL cannot read", str(error))

    def test_running_client_keeps_its_certificate_if_the_new_one_is_unreadable(self) -> None:
        credentials = program(self.certs)
        context = credentials.context
        indent(self.certs.files("admin").certificate)
        self.assertIs(credentials.context, context)

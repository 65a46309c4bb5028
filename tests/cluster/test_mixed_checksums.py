"""Corruption checks in real clusters in which some nodes run version 0.2.0, which has one checksum for all tables."""

from __future__ import annotations

from pathlib import Path

from twisted.trial import unittest

from tests.cluster import frequent_snapshots_node, site_table_node
from tests.cluster.running import ROOT, ProgramNode, tolerate_stalls, wait_for_lowest_master
from tests.released.trees import unpack_earlier
from tests.tiers import extended, thorough
from txvbcast.config import STATE_BYTES
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalCluster

VERSION_0_2 = "c62ac7f"


@extended
class MixedChecksumTests(unittest.TestCase):
    def start(self, older: tuple[int, ...], script: str, usual: tuple[str, ...], third: tuple[str, ...]) -> None:
        """Start three nodes. Node 3 passes the arguments ``third`` to the script, and the others ``usual``."""
        code = Path(self.mktemp()).absolute()
        unpack_earlier(code, VERSION_0_2)
        self.cluster = LocalCluster(Path(self.mktemp()).absolute(), 3, program=code, tls=False)
        self.addCleanup(self.cluster.stop)
        for k, node in self.cluster.nodes.items():
            facts = {name: getattr(node, name) for name in ("node_id", "config", "data_dir", "log", "api")}
            words = script, node.config.name, *(third if k == 3 else usual)
            self.cluster.nodes[k] = ProgramNode(**facts, words=words, code=code if k in older else ROOT)
        tolerate_stalls(self.cluster)
        self.cluster.start()
        wait_for_lowest_master(self.cluster)

    def check(self, asked: int) -> list[str]:
        report = self.cluster[asked].api.send("POST", "/v1/corruption-check", wait_s=TIMEOUT_S).to_json()
        return [node["result"] for node in report["nodes"]]

    def check_site_table(self, older: tuple[int, ...], asked: int) -> None:
        self.start(older, site_table_node.__file__, ("east",), ("west",))
        for payload, third in (("set", "undecided"), ("clear", "ok"), ("corrupt west", "undecided")):
            self.cluster[asked].api.send("POST", "/v1/tx", body={"rm": "notes", "payload": payload})
            self.assertEqual(self.check(asked), ["ok", "ok", third], payload)

    @thorough
    def test_older_node_with_a_different_table_is_reported_and_keeps_running(self) -> None:
        self.check_site_table(older=(3,), asked=1)

    def test_newer_node_with_a_different_table_is_reported_and_keeps_running(self) -> None:
        self.check_site_table(older=(1, 2), asked=3)

    @thorough
    def test_both_versions_outvote_a_corrupt_node_if_all_tables_are_built_in(self) -> None:
        self.start((1,), frequent_snapshots_node.__file__, (str(STATE_BYTES),), (str(STATE_BYTES), "bad"))
        self.assertEqual(self.check(1), ["ok"] * 3)
        self.cluster[1].api.send("PUT", "/v1/kv/bad", body=b"right")
        self.assertEqual(self.check(1), ["ok", "ok", "outvoted"])
        self.assertEqual(self.cluster[3].process.wait(TIMEOUT_S), 1)

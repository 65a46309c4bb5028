"""``vbcast backup`` prefers a node that is up to date, and takes a stale or incomplete backup only if forced."""

import json

import msgspec
from twisted.internet import reactor
from twisted.internet.defer import Deferred, fail, succeed

from tests.api.fake_node import FakeNode
from tests.api.http.test_backup import FakeBackup, FakeWait
from tests.cli.test_backup import BackupCase
from tests.node.test_backup_format import pieces, title
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.api.http import backup
from txvbcast.api.http.app import HttpApi
from txvbcast.cli.backups.backup_progress import LINE_BYTES_MAX, ProgressReader
from txvbcast.deploy.init_files import write_cluster
from txvbcast.errors import NoQuorum, StoreError
from txvbcast.node.formats.backup_format import pack
from txvbcast.store.space import Space
from txvbcast.wire.backup_caveats import BackupCaveats

WARNING = "taken without a quorum"


class BackupNode(FakeNode):
    """A node that has applied ``seq`` entries, and has a quorum or not."""

    def __init__(self, seq: int, has_quorum: bool, is_healthy: bool | None = None) -> None:
        super().__init__()
        self.is_healthy = lambda: is_healthy
        self.applied = seq
        self.wait = FakeWait()
        self._has_quorum = has_quorum
        self.header = title(seq)
        self.saved: list[float] = []

    def read_barrier(self, timeout_s: float = 5.0) -> Deferred[int]:
        return succeed(self.applied) if self._has_quorum else fail(NoQuorum("this node knows of no master"))

    def check(self) -> None:
        pass

    def wait_for_dump(self, is_forced: bool) -> FakeWait:
        return self.wait

    def begin(self, without_quorum: bool, caveats: BackupCaveats) -> FakeBackup:
        marked = msgspec.structs.replace(self.header, seq=self.applied, without_quorum=without_quorum, caveats=caveats)
        return FakeBackup(pack(marked, (), pieces(1, self.applied)))

    async def record_saved(self, made_unix_s: float) -> None:
        self.saved.append(made_unix_s)


class BackupNodesCase(BackupCase):
    def serve(self, *nodes: BackupNode) -> str:
        """Serve the nodes over HTTP, and return their addresses as ``--node`` takes them."""
        urls = []
        for node in nodes:
            http = HttpApi(node, 1, reactor, backups=node)
            self.addCleanup(http.close)
            urls.append(f"http://127.0.0.1:{self.listen(http.site)}")
        return ",".join(urls)


class BackupSourceTests(BackupNodesCase):
    def setUp(self) -> None:
        super().setUp()
        self.path = str(self.folder / "backup")

    async def test_backup_with_caveats_succeeds_and_the_file_records_them(self) -> None:
        source = BackupNode(5, True)
        source.wait.weaknesses = BackupCaveats(("seats",), ("bank",))
        code, stdout, stderr = await self.run_here("backup", self.path, "--json", node=self.serve(source))
        self.assertEqual((code, source.saved), (0, [7.25]))
        for document in json.loads(stdout), await self.to_json("verify", self.path):
            self.assertEqual((document["not_compared"], document["without_initial_data"]), (["seats"], ["bank"]))
        for text in stderr, json.loads(stdout)["warning"], await self.text("verify", self.path):
            self.assertRegex(text, "(?s)seats was not compared.*initial data of external resource manager bank")
            self.assertIn("after a restore, every instance must begin with that data", text)

    async def test_node_with_a_quorum_is_preferred_to_earlier_ones_without(self) -> None:
        nodes = self.serve(BackupNode(3, False), BackupNode(0, False), BackupNode(104, True))
        document = await self.to_json("backup", self.path, node=nodes)
        self.assertEqual((document["seq"], "without_quorum" in document), (104, False))
        self.assertNotIn(WARNING, await self.text("verify", self.path))

    async def test_doubtful_node_gives_way_only_to_a_healthy_one_of_the_same_rank(self) -> None:
        for expected, *states in (
            (2, (9, True, False), (9, True, None), (8, True, True)),
            (0, (9, True, False), (9, True, None), (9, True, False)),
            (0, (9, True, None), (9, True, True)),
            (1, (9, False, True), (8, True, False), (9, False, True)),
            (1, (8, False, True), (9, False, False), (8, False, True)),
            (1, (9, False, False), (9, False, True)),
        ):
            nodes = [BackupNode(*each) for each in states]
            await self.to_json("backup", "--force", self.path, node=self.serve(*nodes))
            self.assertEqual([k for k, node in enumerate(nodes) if node.wait.dumped_bytes], [expected], states)

    def outvoted(self, seq: int) -> BackupNode:
        """Return a node that seems healthy until its backup has compared the databases."""
        node = BackupNode(seq, True)
        node.is_healthy, node.wait.risk = lambda: not node.wait.dumped_bytes, "its database differs"
        return node

    async def test_source_that_turns_out_to_differ_gives_way_to_another_node(self) -> None:
        nodes = self.serve(self.outvoted(3), self.outvoted(4), BackupNode(5, True, False), BackupNode(6, True, True))
        code, stdout, stderr = await self.run_here("--json", "backup", self.path, node=nodes)
        self.assertEqual((code, json.loads(stdout)["seq"], "warning" in json.loads(stdout)), (0, 6, False))
        self.assertRegex(stderr, "its database differs")

    async def test_saved_backup_is_reported_only_to_the_node_that_sent_it(self) -> None:
        nodes = self.outvoted(3), BackupNode(6, True, True)
        await self.run_here("backup", self.path, node=self.serve(*nodes))
        self.assertEqual([each.saved for each in nodes], [[], [7.25]])

    async def test_source_that_stops_gives_way_to_another_node(self) -> None:
        first = BackupNode(3, True)
        http = HttpApi(first, 1, reactor, backups=first)

        def stop() -> bool:
            first._has_quorum = False
            reactor.callLater(0, http.close)
            return False

        first.wait.is_over = stop
        nodes = f"http://127.0.0.1:{self.listen(http.site)},{self.serve(BackupNode(6, True, True))}"
        code, stdout, _ = await self.run_here("--json", "backup", self.path, node=nodes)
        self.assertEqual((code, json.loads(stdout)["seq"]), (0, 6))

    async def test_source_that_differs_is_the_cause_if_no_good_node_is_left(self) -> None:
        path, nodes = self.file(b"earlier"), self.serve(self.outvoted(3), BackupNode(5, True, False))
        code, _, stderr = await self.run_here("backup", path, node=nodes)
        self.assertEqual((code, [each.read_bytes() for each in self.folder.iterdir()]), (3, [b"earlier"]))
        self.assertIn("its database differs", stderr)

    async def test_progress_and_the_nodes_warning_go_to_stderr_and_the_warning_into_the_result(self) -> None:
        self.patch(backup, "REPORT_INTERVAL_S", 0.0)
        node = BackupNode(3, True)
        node.wait.readiness, node.wait.risk = iter([False] * 3), "the dump is old"
        stderr = (await self.run_here("backup", "--force", "-", node=self.serve(node)))[2]
        self.assertRegex(stderr, "(?s)The node is dumping its databases: 1.*Warning: the dump is old.")
        code, stdout, _ = await self.run_here("--json", "backup", "--force", self.path, node=self.serve(node))
        self.assertEqual((code, json.loads(stdout)["warning"]), (0, "the dump is old"))

    def test_progress_reports_may_be_split_anywhere_but_must_be_valid_and_short(self) -> None:
        def read(*chunks: bytes) -> bytes:
            return b"".join(ProgressReader().backup_in(iter(chunks)))

        self.assertEqual(read(b'{"dumped_bytes":0,', b'"ready":true}\na\n', b"b"), b"a\nb")
        self.assertRaises(CommandError, read, b'{"dumped_bytes":0,"error":"no dump"}\n')
        self.assertRaises(StoreError, read, b"txvbcast backup 2\n")
        self.assertRaises(StoreError, read, bytes(LINE_BYTES_MAX + 1))

    async def test_stale_or_incomplete_backup_leaves_the_earlier_file_unless_forced(self) -> None:
        incomplete = BackupNode(3, True)
        incomplete.wait.risk = "the dump is old"
        for node, reason in ((BackupNode(3, False), "no quorum"), (incomplete, "the dump is old")):
            path, address = self.file(b"earlier"), self.serve(node)
            for target in (path, "-"):
                code, stdout, stderr = await self.run_here("backup", target, node=address)
                self.assertEqual((code, stdout), (3, b""))
                self.assertRegex(stderr, f"{reason}.*--force")
            self.assertEqual([each.read_bytes() for each in self.folder.iterdir()], [b"earlier"])
            self.assertEqual((await self.run_here("backup", "--force", path, node=address))[0], 0)
            self.assertEqual((await self.to_json("verify", path))["seq"], 3)

    async def test_without_any_quorum_the_node_that_has_applied_most_is_used(self) -> None:
        nodes = self.serve(BackupNode(3, False), BackupNode(9, False), BackupNode(5, False))
        document = await self.to_json("backup", "--force", self.path, node=nodes)
        self.assertEqual((document["seq"], document["without_quorum"]), (9, True))

    async def test_backup_verify_and_restore_report_the_missing_quorum(self) -> None:
        node = self.serve(BackupNode(3, False))
        self.assertIn(WARNING, await self.text("backup", "--force", self.path, node=node))
        self.assertIn(WARNING, (await self.run_here("backup", "--force", "-", node=node))[2])
        self.assertIn(WARNING, await self.text("verify", self.path))
        self.assertIs((await self.to_json("verify", self.path))["without_quorum"], True)
        for name in ("text", "json"):
            write_cluster(self.folder / name, 1, ["127.0.0.1"], 8400, name, insecure=True)
        self.assertIn(WARNING, await self.text("restore", self.path, str(self.folder / "text")))
        self.assertIs((await self.to_json("restore", self.path, str(self.folder / "json")))["without_quorum"], True)

    async def test_file_does_not_take_the_reserve_of_a_node_on_the_same_disk(self) -> None:
        node = BackupNode(3, True)
        status = {**node.status(), "disk": {"size_bytes": 1 << 30}}
        node.status = lambda: status
        self.patch(Space, "at", lambda path: Space(1 << 20, 1 << 30))
        self.assertIn("choose another disk", (await self.run_here("backup", self.path, node=self.serve(node)))[2])
        self.assertEqual([*self.folder.glob("*backup*")], [])
        self.patch(Space, "at", lambda path: Space(1 << 20, 1 << 31))
        await self.text("backup", self.path, node=self.serve(node))

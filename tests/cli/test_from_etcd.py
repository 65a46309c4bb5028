"""Tests of ``vbcast restore``, ``verify`` and ``kv import`` with the files of etcd and Consul."""

import base64
import io
import json
from typing import Any

import attrs
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.dbfile.samples import database, lease, put, recorded, restored, sealed
from tests.cli.cli_case import StoreCase
from tests.cli.test_backup import BackupCase
from txvbcast.api.etcd.dbfile import buckets
from txvbcast.cli.hosts import host, node_service
from txvbcast.cli.input_files import peek, seekable
from txvbcast.cli.kv import json_stream
from txvbcast.config import Config, KvConfig
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.errors import StoreError

VALUES = {"a/ü": b"5432", "b": b"\xff\0", "c": b""}
SNAPSHOT = sealed(
    database(
        {
            buckets.KEYS: [put(2 + n, key.encode(), value) for n, (key, value) in enumerate(VALUES.items())],
            buckets.LEASES: [lease(5, 60)],
        }
    )
)


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


KVS = [
    {"key": b64(key.encode()), "create_revision": 2, "mod_revision": 2, "version": 1}
    | ({"value": b64(value)} if value else {})
    for key, value in VALUES.items()
]
RESPONSE = {"header": {"cluster_id": 1 << 63, "revision": 3}, "kvs": KVS, "count": 3}
CONSUL = [{"key": key, "flags": 0, "value": b64(value)} for key, value in VALUES.items()]


def lines(items: list[Any], **options: Any) -> bytes:
    return "".join(json.dumps(item, **options) + "\n" for item in items).encode()


class RestoreTests(BackupCase):
    def setUp(self) -> None:
        super().setUp()
        self.new = self.folder / "new"
        (path,) = write_cluster(self.new, 1, ["127.0.0.1"], 8400, "new", insecure=True)
        self.config = load(path)

    async def test_restore_and_verify_report_what_is_carried_over(self) -> None:
        path = self.file(SNAPSHOT)
        report = {"format": "etcd", "revision": 4, "keys": 3, "leases": 1, "users": 0, "roles": 0, "warnings": []}
        self.assertEqual(await self.to_json("verify", path), {"path": path, **report})
        text = await self.text("restore", "-", str(self.new), stdin=SNAPSHOT)
        self.assertIn("etcd snapshot at revision 4 (keys: 3, leases: 1, users: 0, roles: 0).\nNot carried over: ", text)
        self.assertEqual((await self.to_json("verify", str(self.config.data_dir)))["state_seq"], 1)

    async def test_bad_file_is_rejected_and_nothing_is_written(self) -> None:
        def contents() -> dict[Any, bytes | None]:
            return {path: path.read_bytes() if path.is_file() else None for path in self.new.rglob("*")}

        before = contents()
        for data, reason in (
            (SNAPSHOT[:2000], "truncated: it has 2000 of"),
            (SNAPSHOT[:-32], "--skip-hash-check"),
            (SNAPSHOT.replace(b"5432", b"5433"), "SHA-256 does not match"),
        ):
            await self.fails(1, "restore", self.file(data), str(self.new), says=reason)
            await self.fails(1, "verify", self.file(data), says=reason)
            self.assertEqual(contents(), before)
        await self.text("restore", self.file(SNAPSHOT[:-32]), str(self.new), "--skip-hash-check")

    async def test_service_is_started_only_if_the_keys_fit_the_quota(self) -> None:
        base, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        started: list[Config] = []
        self.patch(node_service, "has_service", lambda host: True)
        self.patch(node_service, "_systemctl", lambda verb, config, problem: started.append(config))
        restore = ("restore", self.file(SNAPSHOT), "--host", "127.0.0.1", "--port", str(base + 10), "--home")
        self.assertTrue((await self.to_json(*restore, str(self.folder / "fits")))["started"])
        plan, small = host.Host.plan, KvConfig(quota_bytes=5)
        self.patch(host.Host, "plan", lambda *arguments: attrs.evolve(plan(*arguments), kv=small))
        self.assertFalse((await self.to_json(*restore, str(self.folder / "exceeds")))["started"])
        self.assertEqual(len(started), 1)

    def test_limits_of_the_new_cluster_are_checked(self) -> None:
        config = self.config
        protocol = attrs.evolve(config.protocol, limits=attrs.evolve(config.protocol.limits, payload=5))
        small = attrs.evolve(config, protocol=protocol, kv=attrs.evolve(config.kv, quota_bytes=5))
        payload, quota = restored(SNAPSHOT, small).report["warnings"]
        self.assertIn("limits.payload", payload)
        self.assertIn("exceeds kv.quota", quota)
        error = self.assertRaises(StoreError, restored, SNAPSHOT, attrs.evolve(config, resource_managers=()))
        self.assertIn("has no key-value store", str(error))


class ImportTests(StoreCase, BackupCase):
    def held(self) -> dict[str, bytes]:
        return {key: value for key, value, _ in self.node.kv.items()}

    async def test_every_form_of_export_gives_the_same_keys(self) -> None:
        from_api = [{"Key": each["key"], "Flags": 0, "Value": each["value"] or None} for each in CONSUL]
        for content, *options in (
            (lines([RESPONSE]),),
            (lines([RESPONSE], indent=2, sort_keys=True).decode().encode("utf-16"),),
            (lines([{**RESPONSE, "kvs": KVS[:1]}, {"header": {}}, {**RESPONSE, "kvs": KVS[1:]}]),),
            (lines([{"kvs": [{"key": each["key"], "value": each.get("value")} for each in KVS]}]),),
            (lines(KVS),),
            (lines(KVS).replace(b"mod_revision", b"other"), "--format=etcd"),
            (lines(CONSUL).replace(b"NTQz", rb"NTQz\r\n"),),
            (lines(KVS, indent=2),),
            (lines(KVS).replace(b"_revision", b"Revision"),),
            (lines([CONSUL], indent="\t"),),
            (lines(CONSUL),),
            (lines(CONSUL).replace(b": 0", b': "0"'),),
            (lines([from_api]),),
            (lines([{"key": each["key"], "value": each.get("value")} for each in KVS]), "--format=etcd"),
            (SNAPSHOT,),
        ):
            self.node.kv.restore_rows({}, 0)
            self.assertEqual(await self.text("kv", "import", "-", *options, stdin=content), "keys set: 3\n")
            self.assertEqual(self.held(), VALUES, content)

    async def test_text_that_cannot_be_another_format_needs_no_option(self) -> None:
        for entries in (
            [{"key": "YQ==", "value": "YQ==", "version": 1}, {"key": "b/", "value": "test", "version": 2}],
            [{"key": "name", "value": "test", "version": 1}],
            [{"key": "YQ==", "value": "YQ==", "version": 1, "revision": 2, "create_revision": 2, "writes": 1}],
            [{"key": "YQ==", "value": "YQ==", "version": 1, "export_start": True, "export_end": True}],
            [{"key": "a", "value": "plain text"}, {"key": "name", "value": ""}],
            [{"key": "a", "value": "", "version": 1}],
        ):
            self.node.kv.restore_rows({}, 0)
            await self.text("kv", "import", "-", stdin=lines(entries))
            self.assertEqual(self.held(), {each["key"]: each["value"].encode() for each in entries})

    async def test_ambiguous_file_needs_its_format(self) -> None:
        bare = {"key": "YQ==", "value": "Yg=="}
        for content in (
            lines([bare]),
            lines([[bare]]),
            lines([{**bare, "value": ""}]),
            lines([{**bare, "version": 1}]),
            lines([{**bare, "version": 1}, {**bare, "key": "////", "version": 1}]),
            lines([{**bare, "key": "/w==", "version": 1}]),
            lines([{**bare, "revision": 2}]),
            lines([{**bare, "key": "a", "version": 1, "create_revision": 2}]),
            lines([{"key": "a", "value": "text!"}, {**bare, "key": "b"}]),
            lines([[CONSUL[0], {**bare, "key": "b"}]]),
        ):
            await self.fails(2, "kv", "import", "-", "--force", stdin=content, says="specify --format vbcast")
        self.assertEqual(self.node.asked, [])
        for form, held in (("vbcast", {"YQ==": b"Yg=="}), ("consul", {"YQ==": b"b"}), ("etcd", {"a": b"b"})):
            self.node.kv.restore_rows({}, 0)
            await self.text("kv", "import", "-", "--format", form, stdin=lines([bare]))
            self.assertEqual(self.held(), held)

    async def test_import_that_loses_something_needs_force(self) -> None:
        keys_only = [{"key": each["key"], "mod_revision": 2} for each in KVS]
        leased = sealed(database({buckets.KEYS: [put(2, b"a", b"1", lease=5)], buckets.LEASES: [lease(5, 60)]}))
        for content, loss in (
            (lines([{**RESPONSE, "kvs": [{**KVS[0], "lease": 7}]}]), "never expire: 1;"),
            (leased, "never expire: 1;"),
            (lines([[{"Key": "a", "Flags": 0, "Value": None, "Session": "adf4"}]]), "never expire: 1;"),
            (lines([[{**CONSUL[1], "flags": 4}]]), "Consul flags: 1"),
            (lines([{**RESPONSE, "more": True}]), "without --limit"),
            (lines([{"header": {}, "count": 3}]), "--count-only"),
            (lines([RESPONSE, {**RESPONSE, "kvs": keys_only}]), "without --keys-only"),
            (lines(keys_only), "without --keys-only"),
        ):
            self.node.asked.clear()
            self.assertIn("add --force", await self.fails(2, "kv", "import", "-", stdin=content, says=loss))
            self.assertEqual(self.node.asked, [])
            code, _, err = await self.run_here("kv", "import", "-", "--force", stdin=content)
            self.assertEqual(code, 0)
            self.assertIn(loss, err)

    async def test_bad_file_is_rejected_and_nothing_is_written(self) -> None:
        for content, reason in (
            (lines([RESPONSE])[:-3], "line 1: the file is truncated"),
            (lines([CONSUL], indent=1)[:-2], "line 17: the file is truncated"),
            (lines([CONSUL], indent=1).replace(b'"b",', b'"b"'), "line 9: invalid JSON"),
            (lines([[CONSUL[0], {**CONSUL[1], "value": "text!"}]]), 'entry 2: "value" is not base64'),
            (lines([CONSUL[0], {**CONSUL[1], "value": "text!"}]), 'line 2: "value" is not base64'),
            (recorded("txvbcast-0.1.db")[:-1], "may be truncated"),
            (self.data, "use 'vbcast restore'"),
        ):
            await self.fails(2, "kv", "import", "-", stdin=content, says=reason)
        self.assertEqual(self.node.asked, [])


class JsonStreamTests(SynchronousTestCase):
    ITEMS = [{"key": 'é"\U0001f600' * 30, "n": -1.5e10, "flag": True}, 1234567, None, [[]]]

    def entries(self, text: str) -> list[Any]:
        return list(json_stream.JsonStream(io.StringIO(text)).entries())

    def test_result_does_not_depend_on_where_chunks_end(self) -> None:
        text = json.dumps({"header": {}, "kvs": self.ITEMS, "count": 4}) + json.dumps(self.ITEMS, indent=1) + "[] 123"
        of_etcd = [{"mod_revision": 0, **self.ITEMS[0]}, *self.ITEMS[1:]]
        for size in range(1, 200):
            self.patch(json_stream, "_CHUNK_CHARS", size)
            self.assertEqual(self.entries(text), [*of_etcd, *self.ITEMS, 123])

    def test_every_truncation_is_rejected(self) -> None:
        text = json.dumps({"header": {}, "kvs": self.ITEMS, "count": 4})
        for size in range(1, len(text)):
            self.assertRaises(ValueError, self.entries, text[:size])

    def test_document_may_exceed_the_limit_for_an_entry(self) -> None:
        self.patch(json_stream, "_CHUNK_CHARS", 10)
        self.patch(json_stream, "ENTRY_CHARS_MAX", 100)
        self.assertEqual(len(self.entries(json.dumps(["x" * 20] * 100))), 100)
        self.assertIn("longer than", str(self.assertRaises(ValueError, self.entries, json.dumps(["x" * 1000]))))


class PipeTests(SynchronousTestCase):
    def test_peeked_pipe_is_copied_whole(self) -> None:
        pipe = type("Pipe", (io.BytesIO,), {"seekable": lambda self: False})(SNAPSHOT * 10)
        head, file = peek(pipe, 32)
        with seekable(file) as copy:
            copy.seek(0)
            self.assertEqual((head, copy.read()), (SNAPSHOT[:32], SNAPSHOT * 10))

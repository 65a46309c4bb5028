"""This version opens each fixture whole: after a restart, as a copy, and from its backup."""

import base64
import datetime
from pathlib import Path

from cryptography import x509
from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.stored.contents import FORGOTTEN_PUT, NODES, STAGES, certificate_names, read_history
from tests.stored.stored_case import FIXTURES, Fixture, StoredCase
from tests.tiers import thorough
from txvbcast.node.formats.backup_format import BackupHeader, unpack
from txvbcast.store import recovery_mark
from txvbcast.store.sqlite import dump, inspect
from txvbcast.store.verify import verify
from txvbcast.wire.actions import ACTIONS_MANAGER, DeclarePolicies, decode_command
from txvbcast.wire.kv import decode_result
from txvbcast.wire.levels import ACTION_POLICIES_LEVEL
from txvbcast.wire.messages import LEVEL, Entry

SQL_DUMP = b"txvbcast-sql"


def declares_policies(entry: Entry) -> bool:
    """Return whether a host declares the ``missed`` settings of its actions in an entry."""
    if entry.flight is None or all(label.rm != ACTIONS_MANAGER for label in entry.flight.labels):
        return False
    return any(isinstance(decode_command(item), DeclarePolicies) for item in entry.flight.items)


class CoverageTests(unittest.TestCase):
    def test_each_level_that_a_release_wrote_has_a_fixture(self) -> None:
        self.assertLessEqual({1, 7, 10, 11, 12, 13, 14, 15, 16, 17, 18}, {fixture.level for fixture in FIXTURES})

    def test_a_fixture_has_every_kind_of_data(self) -> None:
        kinds = {"actions", "backup", "etcd", "members", "settlements", "snapshot", "sql", "tls", "users"}
        kinds |= {"exact versions", "fingerprints", "forgotten runs", "rewrites", "snapshot trait"}
        kinds |= {"lost runs", "numbered IDs", "row IDs", "withdrawals"}
        self.assertIn(kinds, [set(fixture.features) for fixture in FIXTURES])


class _DirectoryTests:
    """Tests of a fixture's data directories, for a subclass of :class:`StoredCase`."""

    def test_directories_hold_what_the_fixture_claims(self) -> None:
        directory, features = Path(self.mktemp()).absolute(), self.fixture.features
        self.fixture.unpack(directory)
        early, late = (request["seq"] for request in self.fixture.cluster["requests"])
        for node_id in NODES:
            data_dir = directory / f"node{node_id}"
            found, meta, seqs = verify(data_dir), inspect(data_dir), [entry.seq for entry in dump(data_dir)]
            self.assertEqual(meta["format"], self.fixture.level)
            self.assertIn(late, seqs)
            self.assertEqual(early not in seqs, "snapshot" in features)
            self.assertEqual(early <= meta["begin"] < found.state_seq < found.seq, "snapshot" in features)
            if node_id != 1 or not self.fixture.has_requested_dump:
                self.assertLess(found.state_seq, late)
            has_dump = any(SQL_DUMP in path.read_bytes() for path in data_dir.glob("states/*"))
            self.assertEqual(has_dump, "sql" in features)
            absences = [entry.standing for entry in dump(data_dir) if entry.standing and entry.standing.traits]
            kinds = {absence.kind for absence in absences if absence.traits.snapshot}
            self.assertEqual("freeze" in kinds, "snapshot trait" in features)
            if self.fixture.release >= (0, 13):
                self.assertIn("seats", recovery_mark.read(data_dir).managers)
        certificates = [path for path in directory.glob("certs/*.pem") if not path.stem.endswith("-key")]
        self.assertEqual(len(certificates), 5 * ("tls" in features) + 4 * ("withdrawals" in features))
        for path in certificates:
            expiry = x509.load_pem_x509_certificate(path.read_bytes()).not_valid_after_utc
            self.assertEqual(expiry.date(), datetime.date(2200, 1, 1))

    def test_expected_contents_have_each_kind_of_data(self) -> None:
        features = self.fixture.features
        self.assertEqual(self.fixture.backup is not None, "backup" in features)
        for contents in filter(None, (self.fixture.cluster, self.fixture.backup)):
            keys = {f"app/{stage}/{name}" for stage in STAGES for name in ("text", "binary", "empty")}
            self.assertLess(keys, {item["key"] for item in contents["keys"]})
            self.assertEqual([request["outcome"] for request in contents["requests"]], ["committed"] * 2)
            if "etcd" in features:
                self.assertEqual([len(lease["keys"]) for lease in contents["leases"]], [1, 1])
            if "users" in features:
                early, late = {"early": 200, "late": 403}, {"early": 403, "late": 200}
                access = {"token early": early, "password early": early, "token late": late, "password late": late}
                self.assertEqual(contents["access"], {**access, "token revoked": {"early": 401, "late": 401}})
            if "actions" in features:
                self.assertEqual([run["state"] for run in contents["runs"]], ["committed"] * 2)
            if "settlements" in features:
                self.assertEqual(contents["settled request"]["code"], "settled")
            if "exact versions" in features:
                for first, second in contents["overwrites"]:
                    versions = [decode_result(base64.b64decode(put["result_b64"])).version for put in (first, second)]
                    self.assertEqual((first["seq"], versions), (second["seq"], [second["seq"] - 1, second["seq"]]))
            if "fingerprints" in features:
                responses = contents["forgotten requests"]
                self.assertEqual(responses["same payload"]["code"], "already-applied")
                self.assertEqual(responses["other payload"], {"type": "urn:txvbcast:error:aborted"})
                self.assertEqual(responses["settled"]["code"], "settled")
            if "numbered IDs" in features:
                responses = contents["numbered requests"]
                self.assertEqual([list(responses[stage]) for stage in STAGES], [["seq"]] * 2)
                self.assertEqual(responses[FORGOTTEN_PUT], {"code": "already-applied"})
            if "row IDs" in features:
                self.assertEqual(contents["row IDs"], [["early", 2], ["late", 4]])
            if "forgotten runs" in features:
                self.assertEqual(contents["forgotten run"]["code"], "result-dropped")
            if "sql" in features:
                self.assertEqual([seat for seat, _ in contents["seats"]], list(STAGES))
        self.assertEqual(bool(self.fixture.history.get("oldest keys")), "etcd" in features)
        if "rewrites" in features:
            self.assertEqual(self.fixture.history["resumed watches"], ["cancelled", "only"])
        if "lost runs" in features:
            self.assertEqual(self.fixture.history["lost run"], ["applied", "applied", "failed"])
        if "withdrawals" in features:
            statuses = [[self.fixture.history["certificates"][name] for name in certificate_names(s)] for s in STAGES]
            self.assertEqual(statuses, [[401, 200]] * 2)
        self.assertEqual(self.fixture.history.get("removed"), [9] if "members" in features else None)

    def test_restart_keeps_all_data_and_raises_the_level_without_a_bootstrap(self) -> None:
        self.unpack_original()
        self.start(*NODES)
        self.wait_risen()
        entries = self.new_members_entries()
        self.assertEqual([entry for entry in entries if entry.founding or entry.gap], [])
        if self.fixture.level < LEVEL:
            levels = {row.node_id: row.level for entry in entries for row in entry.rows}
            self.assertEqual(levels, dict.fromkeys(NODES, LEVEL))
        self.assert_contents(self.fixture.cluster)
        for node_id in NODES:
            self.assertEqual(read_history(self.ports, node_id, self.fixture.features), self.fixture.history)
        self.assert_writable(self.fixture.cluster)
        if self.fixture.level >= ACTION_POLICIES_LEVEL:  # a host that misread its stored settings would declare them
            added = [entry for entry in dump(self.cluster[1].data_dir) if entry.seq > self.last_seq]
            self.assertEqual(list(filter(declares_policies, added)), [])

    def test_copy_bootstraps_with_all_data(self) -> None:
        self.unpack_copy()
        if self.fixture.level == 1:  # it stores no fingerprints, so the operator has to report the copy
            for node in self.cluster.nodes.values():
                vbcast("new-disk", node.data_dir)
        self.start(*NODES)
        self.wait_risen()
        bootstrap = self.new_members_entries()[0]
        self.assertTrue(bootstrap.founding)
        self.assertTrue(bootstrap.gap)
        self.assertEqual({row.node_id: row.level for row in bootstrap.rows}, dict.fromkeys(NODES, LEVEL))
        self.assert_contents(self.fixture.cluster)
        self.assert_writable(self.fixture.cluster)


class _BackupTests:
    """Tests of a fixture's backup, for a subclass of :class:`StoredCase`."""

    def test_backup_holds_what_the_fixture_claims(self) -> None:
        backup = self.fixture.backup_bytes()
        header, *parts = unpack([backup])
        self.assertIsInstance(header, BackupHeader)
        seqs = [part.seq for part in parts if isinstance(part, Entry)]
        early, late = (request["seq"] for request in self.fixture.backup["requests"])
        self.assertGreater(header.state_bytes, 0)
        self.assertNotIn(early, seqs)
        self.assertEqual(SQL_DUMP in backup, "sql" in self.fixture.features)
        self.assertEqual(late in seqs, not self.fixture.has_requested_dump)

    def test_restored_backup_has_all_data(self) -> None:
        self.restore(self.fixture.backup_bytes())
        self.start(*NODES)
        self.wait_risen()
        self.assert_contents(self.fixture.backup)
        self.assert_writable(self.fixture.backup)


def _case_of(fixture: Fixture) -> type:
    """Return the tests of a fixture. CI opens only the last release of each level."""
    name = f"Level{fixture.level}Version{fixture.version.replace('.', '_')}Tests"
    mixins = (_DirectoryTests, _BackupTests) if fixture.backup else (_DirectoryTests,)
    case = type(name, (*mixins, StoredCase), {"fixture": fixture, "__module__": __name__})
    is_last = not any(other.level == fixture.level and other.release > fixture.release for other in FIXTURES)
    return case if is_last else thorough(case)


globals().update({case.__name__: case for case in map(_case_of, FIXTURES)})

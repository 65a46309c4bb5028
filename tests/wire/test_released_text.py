"""Codes decide where they are present, and the wording of released versions where they are not."""

from __future__ import annotations

import json

import apsw
import msgspec
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.client.failures import CallFailure
from txvbcast.core.base.inputs import PastAbsence
from txvbcast.core.node_states.vm_changes import owner_of
from txvbcast.errors import CHANGE_ENDED, Aborted, NoSpace
from txvbcast.store import absence_history
from txvbcast.wire import released_text
from txvbcast.wire.client_messages import Failed, FailureKind
from txvbcast.wire.kv_operations import NO_SPACE_REASON
from txvbcast.wire.messages import Inactive


class ReleasedTextTests(SynchronousTestCase):
    def test_failure_is_known_by_its_code_or_wording_but_never_by_the_text_of_a_vote(self) -> None:
        reused = "request ID 's#1' was used for another transaction, committed at seq 4, index 0"
        for fields, expected in (
            (("reworded", (), "no-space"), (NoSpace, "no-space")),
            (("new cause", (), "later"), (Aborted, "later")),
            ((NO_SPACE_REASON,), (NoSpace, "no-space")),
            ((reused,), (Aborted, "id-reused")),
            ((NO_SPACE_REASON, (2,)), (Aborted, "")),
            ((reused, (2,)), (Aborted, "")),
        ):
            error = CallFailure.of(Failed(1, (0,), FailureKind.ABORTED, *fields)).error()
            self.assertEqual((type(error), error.code), expected)

    def test_phrase_inside_a_users_text_is_not_matched(self) -> None:
        self.assertEqual(released_text.problem_code("this port requires TLS; use https://a:1"), "tls-required")
        self.assertIsNone(released_text.problem_code("key 'use https://' not found"))
        self.assertTrue(released_text.is_interrupted("apply: terminated because the node stopped"))
        self.assertFalse(released_text.is_interrupted("check: got 'terminated because the node stopped'"))

    def test_reason_of_an_ended_absence_keeps_its_released_wording(self) -> None:
        self.assertTrue(released_text.was_ended(CHANGE_ENDED))

    def test_source_names_the_owner_only_without_the_field(self) -> None:
        for fields, owner in (({}, "eve"), ({"owner": "root"}, "root"), ({"owner": ""}, "")):
            self.assertEqual(owner_of(Inactive(3, 1, 1, 0, "freeze", 1, 1, 0, "node 2: x [eve]", **fields)), owner)

    def test_only_a_stored_record_without_flags_gets_them_from_its_source(self) -> None:
        connection = apsw.Connection(":memory:")
        self.addCleanup(connection.close)
        connection.execute(absence_history.SCHEMA)
        for kind, source, expected_s, flags in (
            ("storage", "disk", 5.0, (True, True, False)),
            ("snapshot", "disk", 5.0, (False, False, False)),
            ("snapshot", "operator", 20.0, (False, True, False)),
            ("snapshot", "node 2: operator", 5.0, (False, False, True)),
        ):
            record = PastAbsence(1, kind, source, 9.0, 5.0, expected_s, 1.0, "told", True, "", "done")
            released = dict(list(msgspec.structs.asdict(record).items())[:11])
            connection.execute("INSERT INTO absences (record) VALUES (?)", (json.dumps(released),))
            absence_history.append(connection, [record])
            *_, old, new = absence_history.read(connection)[0]
            self.assertEqual(((old.stalled_disk, old.extendable, old.adopted), new), (flags, record))

"""Tests of the etcd port's permission checks that need no real etcd."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.test_auth import Ours
from tests.api.http.test_users import EVE
from txvbcast.security.users import User
from txvbcast.wire.users import Allowed, Permission


class PreviousValueTests(SynchronousTestCase):
    def test_user_who_may_only_write_cannot_ask_for_previous_values(self):
        ours = Ours(self)
        ours.driver.users.roles["drop-box"] = (Permission(Allowed.WRITE_ONLY, b"a", b"b"),)
        ours.driver.users.put("eve", User(("drop-box",)))
        for path in ("kv/put", "kv/deleterange"):
            denied = ours.call_json(path, {"key": "YQ==", "prev_kv": True}, EVE)
            self.assertEqual(denied, (7, "etcdserver: permission denied"))
            self.assertIn("header", ours.call_json(path, {"key": "YQ=="}, EVE))

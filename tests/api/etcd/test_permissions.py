"""Tests of the etcd port's permission checks that need no real etcd."""

from types import SimpleNamespace

import attrs
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.test_auth import DENIED, Ours
from tests.api.users_case import EVE
from txvbcast.api.etcd.permissions import PermissionGuard
from txvbcast.api.etcd.proto.messages import AlarmRequest
from txvbcast.api.etcd.rpcs import UNARY
from txvbcast.errors import NoQuorum
from txvbcast.security.access import NOBODY, OPEN, AuthContext, Credential, CredentialKind, Trust
from txvbcast.security.requirements import NOTHING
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


class AllKeysTests(SynchronousTestCase):
    def test_permission_on_all_keys_covers_only_its_own_action(self):
        for allowed, served in (
            (Allowed.READ, [True, False]),
            (Allowed.WRITE_ONLY, [False, True]),
            (Allowed.WRITE, [True, True]),
        ):
            ours = Ours(self)
            ours.driver.users.roles["all"] = (Permission(allowed, b"\0", None),)
            ours.driver.users.put("eve", User(("all",)))
            requests = [{"success": [{kind: {"key": "YQ=="}}]} for kind in ("request_range", "request_put")]
            self.assertEqual([ours.call_json("kv/txn", each, EVE) != DENIED for each in requests], served)
            for path in ("kv/range", "kv/put", "kv/deleterange"):
                self.assertEqual(ours.call_json(path, {}, EVE), (3, "etcdserver: key is not provided"))
            withdrawn = attrs.evolve(EVE, credential=Credential(CredentialKind.TOKEN, b"token"))
            self.assertEqual([ours.call_json("kv/txn", each, withdrawn) for each in requests], [DENIED, DENIED])


class RootRoleTests(SynchronousTestCase):
    def test_adding_root_succeeds_only_for_an_administrator_and_changes_nothing(self):
        ours = Ours(self)
        ours.driver.users.put("eve", User(("operate", "write")))
        before = [ours.call_json(path, {}, OPEN) for path in ("auth/role/list", "auth/status")]
        self.assertIn("header", ours.call_json("auth/role/add", {"name": "root"}, AuthContext(Trust.NAMED, "admin")))
        self.assertEqual(ours.call_json("auth/role/add", {"name": "root"}, EVE), DENIED)
        self.assertEqual([ours.call_json(path, {}, OPEN) for path in ("auth/role/list", "auth/status")], before)
        for name in ("admin", "write"):
            self.assertIn("already exists", ours.call_json("auth/role/add", {"name": name}, OPEN)[1])


class UserWithoutRolesTests(SynchronousTestCase):
    COMMON_NAME = AuthContext(Trust.NAMED, "probe", Credential(CredentialKind.CERTIFICATE, b"key"), is_grpc_only=True)

    def served(self, ours: Ours, auth: AuthContext) -> set[str]:
        """Return the names of the guarded methods that the caller reaches."""
        ours.driver.users.put("eve", User())
        guard, names = PermissionGuard(ours.node), set()
        for path, method in UNARY.items():
            guarded = guard.guard(method.bind(lambda request, caller, method=method: method.response()))
            request = method.request(**({"key": b"k"} if "key" in method.request.DESCRIPTOR.fields_by_name else {}))
            if method.requirement is not NOTHING and not isinstance(ours.call(guarded, request, auth), tuple):
                names.add(path.rpartition("/")[2])
        return names

    def test_etcd_policy_serves_only_members_alarms_and_status(self):
        ours = Ours(self, authentication=True)
        for auth in (EVE, self.COMMON_NAME):
            self.assertEqual(self.served(ours, auth), {"MemberList", "Alarm", "Status"})
            for action in (AlarmRequest.ACTIVATE, AlarmRequest.DEACTIVATE):
                self.assertEqual(ours.call_json("maintenance/alarm", {"action": action}, auth), DENIED)

    def test_own_policy_serves_nothing(self):
        self.assertEqual(self.served(Ours(self), EVE), set())

    def test_anonymous_caller_removed_user_and_withdrawn_token_get_nothing(self):
        removed = attrs.evolve(self.COMMON_NAME, is_grpc_only=False)
        withdrawn = attrs.evolve(EVE, credential=Credential(CredentialKind.TOKEN, b"token"))
        for auth in (NOBODY, removed, withdrawn):
            self.assertEqual(self.served(Ours(self, authentication=True), auth), set())

    def test_new_disk_trusts_no_certificate_before_it_knows_the_revocations(self):
        ours = Ours(self, authentication=True)
        ours.driver.users.progress = SimpleNamespace(has_caught_up=False, is_catching_up=True)
        self.assertRaises(NoQuorum, ours.call_json, "maintenance/status", {}, self.COMMON_NAME)

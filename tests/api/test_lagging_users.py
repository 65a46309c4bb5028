"""A node whose users may be outdated sends callers to another node instead of denying them, on any port."""

from hashlib import sha256

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import Clock

from tests.api.etcd.test_auth import Ours
from tests.api.http.test_users import REQUESTS
from tests.api.native.native_case import FACTS, HELLO, submit
from tests.api.users_case import EVE, UsersCase, allow
from txvbcast.api.grpc.dispatch import as_call_error
from txvbcast.api.listeners.authentication import FAILURES_MAX, Authenticator, Paused
from txvbcast.api.native.registry import ClientConnections
from txvbcast.errors import Forbidden, NoQuorum
from txvbcast.security.access import LOCAL, NOBODY, Action, AuthContext, Credential, CredentialKind, Trust
from txvbcast.security.passwords import Passwords
from txvbcast.security.users import Token, User
from txvbcast.wire import client_messages as m
from txvbcast.wire.key_range import EVERYTHING
from txvbcast.wire.kv import put_payload


class LaggingUsersTests(UsersCase):
    def setUp(self):
        super().setUp()
        self.users = self.node.users
        self.users.progress, self.node.is_catching_up = self.node, True

    def native(self, auth, *messages):
        received = []
        connections = ClientConnections(self.node, [self.node.service(Clock())], FACTS, access=self.users)
        connections.by_token = Authenticator(self.users, Clock()).by_token
        connection = connections.open(received.append, lambda: None)
        connection.auth = auth
        for message in messages:
            connection.received(message)
        return received

    async def test_http_denial_is_final_only_once_the_node_has_caught_up(self):
        self.authenticate_as(EVE)
        await self.refused(503, "no-quorum", "GET", "/v1/kv/k")
        self.node.is_catching_up = False
        await self.refused(403, "forbidden", "GET", "/v1/kv/k")

    async def test_anonymous_caller_is_still_asked_to_authenticate(self):
        self.authenticate_as(NOBODY)
        await self.refused(401, "unauthenticated", "GET", "/v1/kv/k")

    def test_native_requests_fail_as_retryable(self):
        _, *errors = self.native(EVE, HELLO, m.AskStatus(1), submit(1, put_payload("k", b""), rm="kv"))
        self.assertEqual([each.kind for each in errors], [m.FailureKind.NO_QUORUM] * 2)

    def test_native_client_with_an_unknown_token_is_sent_to_the_other_nodes(self):
        [refused] = self.native(NOBODY, msgspec.structs.replace(HELLO, token="new"))
        self.assertTrue(refused.nodes)

    def test_etcd_call_fails_as_unavailable(self):
        ours = Ours(self)
        ours.driver.users.progress = self.node
        error = self.assertRaises(NoQuorum, ours.call_json, "kv/range", {"key": "YQ=="}, EVE)
        self.assertEqual(as_call_error(ours.by_json["/v3/kv/range"], error).code.name, "UNAVAILABLE")

    def test_new_disk_grants_nothing_from_the_history_that_it_fetches(self):
        self.node.has_caught_up = False
        self.users.put("eve", User(("write",), tokens=(Token(sha256(b"old").digest()),)))
        self.assertRaises(NoQuorum, self.users.check, EVE, Action.READ)
        self.assertRaises(NoQuorum, self.users.by_token, "old")
        self.users.check(AuthContext(Trust.NAMED, "admin"), Action.ADMIN)
        self.node.has_caught_up = True
        self.users.check(self.users.by_token("old"), Action.READ)

    def outdate(self):
        """Return the caller of an administrator's token, on a node whose users are outdated."""
        self.node.is_catching_up = False
        self.users.put("eve", User(("admin",), tokens=(Token(sha256(b"token").digest()),)))
        self.users.set_outdated(True)
        return self.users.by_token("token")

    async def test_outdated_node_changes_nothing_over_http_but_serves_reads(self):
        auth = self.outdate()
        self.authenticate_as(auth)
        self.assertRaises(NoQuorum, self.users.check_run, auth, "action")  # those routes first look up the run
        unchanging = ("/v1/join", "/page/session", "/v1/query")
        for (method, rule), (path, body) in REQUESTS.items():
            if method != "GET" and rule not in unchanging and not rule.startswith("/v1/runs/"):
                self.assertEqual((await self.ask(method, path, body))[0], 503, rule)
        self.assertEqual((await self.ask("GET", "/v1/kv?prefix=k", None))[0], 200)

    async def test_outdated_node_accepts_no_write_with_a_node_certificate_that_may_be_revoked(self):
        self.outdate()
        self.authenticate_as(AuthContext(Trust.LOCAL, "", Credential(CredentialKind.CERTIFICATE, b"key", 2)))
        for rule in ("/v1/kv", "/v1/tx"):
            self.assertEqual((await self.ask("POST", *REQUESTS["POST", rule]))[0], 503, rule)

    def test_outdated_node_rejects_native_and_etcd_writes_as_retryable(self):
        auth = self.outdate()
        _, error = self.native(auth, HELLO, submit(1, put_payload("k", b""), rm="kv"))
        self.assertEqual(error.kind, m.FailureKind.NO_QUORUM)
        ours = Ours(self)
        ours.driver.users.put("eve", self.users.users["eve"])
        ours.driver.users.set_outdated(True)
        self.assertRaises(NoQuorum, ours.call_json, "kv/put", {"key": "YQ=="}, auth)

    def test_outdated_node_trusts_its_local_socket_and_keeps_held_permissions(self):
        auth, lost = self.outdate(), []
        self.users.check(LOCAL, Action.ADMIN)
        self.users.hold(auth, Action.WRITE, EVERYTHING, lost.append)
        self.users.recheck_held()
        self.users.set_outdated(False)
        self.users.check(auth, Action.ADMIN)
        self.assertEqual(lost, [])

    def test_revocation_that_is_applied_while_catching_up_ends_a_watch(self):
        allow(self.node, "read")
        lost = []
        self.users.hold(EVE, Action.READ, EVERYTHING, lost.append)
        allow(self.node)
        self.assertEqual(list(map(type, lost)), [Forbidden])

    def test_denial_is_not_final_if_the_node_caught_up_while_it_hashed_the_password(self):
        verified = Deferred()
        self.users.passwords = Passwords(lambda *work: verified)
        login = ensureDeferred(self.users.by_password("new", "correct"))
        self.node.is_catching_up = False
        verified.callback(False)
        self.failureResultOf(login, NoQuorum)

    async def test_guessing_passwords_is_still_limited(self):
        authenticator = Authenticator(self.users, Clock())
        for error in [NoQuorum] * (FAILURES_MAX + 1) + [Paused]:
            login = ensureDeferred(authenticator.by_password("eve", "guess", "127.0.0.1"))
            await self.assertFailure(login, error)

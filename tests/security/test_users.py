"""Tests of key range sets, roles, tokens, passwords and login sessions."""

from collections.abc import Callable
from hashlib import sha256
from typing import Any

import bcrypt
from hypothesis import strategies as st
from twisted.internet.defer import Deferred, succeed
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from txvbcast.errors import Forbidden, Overloaded
from txvbcast.security import passwords, signed_sessions
from txvbcast.security.access import LOCAL, NOBODY, OPEN, Action, AuthContext, Trust, Unauthenticated
from txvbcast.security.passwords import Passwords
from txvbcast.security.permissions import KeyRangeSet
from txvbcast.security.requirements import check_lease
from txvbcast.security.users import Token, User, Users
from txvbcast.wire.key_names import name_of
from txvbcast.wire.key_range import EVERYTHING, KeyRange, with_prefix
from txvbcast.wire.users import Allowed, Permission

#: A small key space, and range bounds on and between its keys.
WORLD = [bytes([a, *rest]) for a in b"abc" for rest in ([], [0], [1], [255])]
BOUNDS = st.sampled_from([b"\0", *WORLD, b"c\xff\0", b"d"])
KEY_RANGES = st.builds(KeyRange, BOUNDS, st.none() | BOUNDS)
EVE = AuthContext(Trust.NAMED, "eve")


def run_inline(work: Callable[..., Any], *args: Any) -> Deferred[Any]:
    """Run ``work`` synchronously instead of in a thread."""
    return succeed(work(*args))


def keys_in(key_range: KeyRange) -> set[bytes]:
    return {key for key in WORLD if key_range.has(key)}


class KeyRangeSetTests(unittest.SynchronousTestCase):
    """Unions of key ranges."""

    @examples(300)
    @given(key_ranges=st.lists(KEY_RANGES, max_size=5), queried=KEY_RANGES)
    def test_coverage_matches_a_set_based_model(self, key_ranges: list[KeyRange], queried: KeyRange) -> None:
        keys, present = KeyRangeSet(key_ranges), set().union(*map(keys_in, key_ranges))
        if keys.covers(queried):
            self.assertLessEqual(keys_in(queried), present)
        for key in WORLD:
            self.assertEqual(keys.covers(KeyRange(key, key + b"\0")), key in present)

    def test_adjacent_ranges_are_merged(self) -> None:
        keys = KeyRangeSet([KeyRange(b"b", b"c"), KeyRange(b"a", b"b"), KeyRange(b"c", None)])
        self.assertTrue(keys.covers(KeyRange(b"a", None)))
        self.assertFalse(keys.covers(KeyRange(b"`", b"b")))
        self.assertFalse(KeyRangeSet([KeyRange(b"a", b"b"), KeyRange(b"b\0", None)]).covers(KeyRange(b"a", None)))

    def test_range_of_all_keys_covers_every_range(self) -> None:
        keys = KeyRangeSet([EVERYTHING])
        for key_range in (EVERYTHING, KeyRange(b"", None), with_prefix(b""), KeyRange(b"\0", b"\1")):
            self.assertTrue(keys.covers(key_range))
        self.assertFalse(KeyRangeSet([KeyRange(b"\1", None)]).covers(EVERYTHING))


class UsersCase(unittest.TestCase):
    """Base class with a user database and a fake clock."""

    def setUp(self) -> None:
        self.now_s = 1000.0
        self.users = Users(Passwords(run_inline, lambda: self.now_s), lambda: self.now_s)

    def put_user(self, name: str, *roles: str, **more: Any) -> AuthContext:
        """Add or replace a user with these roles, and return the user's identity."""
        self.users.put(name, User(roles, **more))
        self.users.recheck_held()
        return AuthContext(Trust.NAMED, name)

    def denial(self, call: Callable[..., Any], *args: Any) -> str:
        return str(self.assertRaises(Forbidden, call, *args))


class PermissionTests(UsersCase):
    """The permissions that roles grant."""

    def test_built_in_roles_grant_exactly_their_actions(self) -> None:
        for role, may in (
            ("read", {Action.READ}),
            ("write", {Action.READ, Action.WRITE}),
            ("operate", {Action.OPERATE}),
            ("admin", set(Action)),
        ):
            auth = self.put_user("somebody", role)
            self.assertEqual({action for action in Action if self.users.may(auth, action)}, may)
            self.users.check_known(auth)

    def test_open_and_local_callers_have_every_permission(self) -> None:
        for auth in (OPEN, LOCAL, AuthContext(Trust.LOCAL)):
            for action in Action:
                self.users.check(auth, action)
            self.users.check_known(auth)

    def test_admin_exists_in_a_new_cluster(self) -> None:
        self.users.check(AuthContext(Trust.NAMED, "admin"), Action.ADMIN)

    def test_roles_combine_and_write_only_does_not_grant_read(self) -> None:
        self.users.roles["a"] = (Permission(Allowed.WRITE, b"a/", b"a0"), Permission(Allowed.READ, b"r", b"r\0"))
        self.users.roles["w"] = (Permission(Allowed.WRITE_ONLY, b"w", b"x"),)
        eve = self.put_user("eve", "a", "w")
        for action, key_range, may in (
            (Action.WRITE, with_prefix(b"a/b"), True),
            (Action.READ, with_prefix(b"a/"), True),
            (Action.WRITE, with_prefix(b"a"), False),
            (Action.READ, KeyRange(b"r", b"r\0"), True),
            (Action.WRITE, KeyRange(b"r", b"r\0"), False),
            (Action.WRITE, with_prefix(b"w"), True),
            (Action.READ, with_prefix(b"w"), False),
            (Action.OPERATE, EVERYTHING, False),
        ):
            self.assertEqual(self.users.may(eve, action, key_range), may, (action, key_range))
        self.users.check_some(eve, Action.WRITE)
        self.users.check_known(eve)

    def test_denial_names_the_user_action_and_remedy(self) -> None:
        eve = self.put_user("eve")
        for arguments, expected in (
            (
                (Action.WRITE, KeyRange(b"app/x", b"app/x\0")),
                "user eve may not write 'app/x': grant a role with 'vbcast user grant eve ROLE'; ",
            ),
            ((Action.READ, with_prefix(b"app/")), "user eve may not read keys that start with 'app/': "),
            ((Action.READ,), "user eve may not read all keys: "),
            (
                (Action.READ, KeyRange(b"a", b"\xff")),
                r"user eve may not read keys from 'a' up to but excluding '\\xff': ",
            ),
            ((Action.OPERATE,), "(absences, the master, backups): grant a role with 'vbcast user grant eve operate'"),
            ((Action.ADMIN,), "change members, users and roles: grant a role with 'vbcast user grant eve admin'"),
        ):
            self.assertIn(expected, self.denial(self.users.check, eve, *arguments))
        self.assertIn("may not access this cluster", self.denial(self.users.check_known, eve))
        self.assertIn("may not write any key", self.denial(self.users.check_some, eve, Action.WRITE))
        self.assertIn("authentication required", self.denial(self.users.check, NOBODY, Action.READ))
        stranger = AuthContext(Trust.NAMED, "a b")
        self.assertIn("'vbcast user add 'a b' --role ROLE'", self.denial(self.users.check_known, stranger))

    def test_held_permission_is_lost_once_and_only_by_its_own_user(self) -> None:
        eve, bob, lost = self.put_user("eve", "read", "write"), self.put_user("bob", "read"), []
        for auth in (eve, bob, OPEN):
            self.users.hold(auth, Action.READ, with_prefix(b"a"), lambda error, who=auth: lost.append((who, error)))
        release = self.users.hold(eve, None, EVERYTHING, lost.append)
        release()
        release()
        self.put_user("eve", "write")
        self.assertEqual(lost, [])
        self.put_user("eve")
        [(who, error)] = lost
        self.assertEqual((who, "user eve may not read" in str(error)), (eve, True))
        self.put_user("eve", "read")
        self.put_user("eve")
        self.assertEqual(len(lost), 1)
        self.denial(self.users.hold, eve, None, EVERYTHING, lost.append)

    def test_keys_of_a_lease_within_one_permitted_range_are_checked_together(self) -> None:
        self.users.roles["r"] = (Permission(Allowed.WRITE, b"a", b"b"), Permission(Allowed.WRITE, b"c", b"d"))
        eve, check, checked = self.put_user("eve", "r"), self.users.check, []
        self.patch(self.users, "check", lambda *arguments: (checked.append(arguments), check(*arguments)))
        check_lease(self.users, eve, {"a1", "a2", "a3"})
        self.assertEqual(checked, [])
        check_lease(self.users, eve, {"a1", "c1"})
        for names in ({"a1", "b", "c1"}, {"a1", "b"}, {name_of(b"\xff"), "a1"}):
            self.assertRaises(Forbidden, check_lease, self.users, eve, names)


class AuthenticationTests(UsersCase):
    """Authentication by token, password and session."""

    def test_token_authenticates_its_user_until_it_is_removed(self) -> None:
        token = Token(sha256(b"secret").digest(), "for tests")
        eve = self.put_user("eve", tokens=(token,))
        self.assertEqual(self.users.by_token("secret"), eve)
        for other in ("", "secre", "secret ", "é", "\ud800", "A" * 10_000):
            self.assertRaises(Unauthenticated, self.users.by_token, other)
        self.put_user("eve")
        self.assertRaises(Unauthenticated, self.users.by_token, "secret")

    async def test_only_the_correct_password_of_an_existing_user_authenticates(self) -> None:
        stored = passwords.hash_of("cafe\u0301")
        self.assertNotIn(b"caf", stored)
        self.assertNotEqual(stored, passwords.hash_of("cafe\u0301"))
        eve = self.put_user("eve", password=stored)
        self.assertEqual(await self.users.by_password("eve", "caf\u00e9"), eve)
        self.put_user("bob")
        for name, password in (("eve", "cafe"), ("eve", ""), ("bob", ""), ("nobody", "caf\u00e9"), ("eve", "\ud800")):
            await self.assertFailure(Deferred.fromCoroutine(self.users.by_password(name, password)), Unauthenticated)
        self.users.put("eve", None)
        await self.assertFailure(Deferred.fromCoroutine(self.users.by_password("eve", "caf\u00e9")), Unauthenticated)

    async def test_verified_password_is_cached_per_user_until_it_expires_or_changes(self) -> None:
        self.put_user("eve", password=passwords.hash_of("secret"))
        self.put_user("bob", password=passwords.hash_of("other"))
        hashed = []
        self.users.passwords._in_thread = lambda work, *args: hashed.append(args[0]) or run_inline(work, *args)
        for _ in range(3):
            await self.users.by_password("eve", "secret")
        await self.assertFailure(Deferred.fromCoroutine(self.users.by_password("bob", "secret")), Unauthenticated)
        self.assertEqual(len(hashed), 2)
        self.now_s += passwords.CACHE_TTL_S
        await self.users.by_password("eve", "secret")
        self.assertEqual(len(hashed), 3)
        self.put_user("eve", "read", password=self.users.users["eve"].password)
        await self.users.by_password("eve", "secret")
        self.assertEqual(len(hashed), 3)
        self.put_user("eve")
        self.assertEqual(self.users.passwords._cache, {})

    async def test_bcrypt_hash_matches_the_first_72_unnormalized_bytes_of_a_password(self) -> None:
        for password, wrong in (("cafe\u0301", "caf\u00e9"), ("x" * 80, "x" * 71), ("a", "\ud800")):
            hashed = bcrypt.hashpw(password.encode()[:72], bcrypt.gensalt(4, b"2a"))
            eve = self.put_user("eve", password=passwords.from_bcrypt(hashed))
            self.assertEqual(await self.users.by_password("eve", password), eve)
            self.assertEqual(self.users.by_token(self.users.begin_session("eve")), eve)
            await self.assertFailure(Deferred.fromCoroutine(self.users.by_password("eve", wrong)), Unauthenticated)

    def test_malformed_or_expensive_bcrypt_hash_is_rejected_and_never_matches(self) -> None:
        hashed = bcrypt.hashpw(b"secret", bcrypt.gensalt(4))
        for bad, reason in (
            (hashed[:-1], "not a bcrypt hash"),
            (hashed + b"\n", "not a bcrypt hash"),
            (hashed[:28] + b"9" + hashed[29:], "not a bcrypt hash"),
            (hashed.replace(b"$04$", b"$03$"), "cost 3; it must be 4 to 14"),
            (hashed.replace(b"$04$", b"$15$"), "cost 15; it must be 4 to 14"),
        ):
            self.assertIn(reason, str(self.assertRaises(ValueError, passwords.from_bcrypt, bad)))
            self.assertFalse(passwords.verify("secret", bad))

    def test_password_hashing_is_limited_queued_and_then_rejected(self) -> None:
        waiting: list[Deferred[Any]] = []
        hasher = Passwords(lambda work, *args: waiting.append(Deferred()) or waiting[-1])
        begun = [Deferred.fromCoroutine(hasher.hash("x")) for _ in range(passwords.AT_ONCE + passwords.WAITING_MAX)]
        self.assertEqual(len(waiting), passwords.AT_ONCE)
        self.failureResultOf(Deferred.fromCoroutine(hasher.hash("x")), Overloaded)
        waiting[0].callback(b"hash")
        self.assertEqual((self.successResultOf(begun[0]), len(waiting)), (b"hash", passwords.AT_ONCE + 1))

    def test_session_token_is_valid_without_its_padding(self) -> None:
        """A WebSocket subprotocol cannot contain ``=``."""
        for name in ("eve", "root", "admin"):
            user = self.put_user(name, password=b"hash")
            self.assertEqual(self.users.by_token(self.users.begin_session(name).rstrip("=")), user)

    def test_session_ends_after_an_idle_hour_or_a_password_change(self) -> None:
        stored = passwords.hash_of("secret")
        eve = self.put_user("eve", password=stored)
        token = self.users.begin_session("eve")
        other = Users(Passwords(run_inline), lambda: self.now_s)
        self.assertRaises(Unauthenticated, other.by_token, token)
        other.put("eve", User(password=stored))
        key = self.users.signed_sessions.own_key
        other.withdrawals.session_keys[key.node_id] = (key,)
        self.assertEqual((other.by_token(token), self.users.by_token(token)), (eve, eve))
        for index in (0, 20, 60):
            letter = "A" if token[index] != "A" else "B"
            self.assertRaises(Unauthenticated, self.users.by_token, token[:index] + letter + token[index + 1 :])
        self.assertRaises(Unauthenticated, self.users.by_token, token[:-4])
        self.now_s += signed_sessions.SESSION_S
        self.assertRaises(Unauthenticated, self.users.by_token, token)
        self.now_s -= 1
        self.users.by_token(token)
        self.put_user("eve", password=passwords.hash_of("secret"))
        self.assertRaises(Unauthenticated, self.users.by_token, token)

    def test_use_extends_a_limited_number_of_sessions(self) -> None:
        self.patch(signed_sessions, "EXTENDED_MAX", 2)
        eve = self.put_user("eve", password=b"a hash")
        forgotten, *kept = tokens = [self.users.begin_session("eve") for _ in range(3)]
        for used in (tokens, kept, kept):
            self.now_s += signed_sessions.SESSION_S - 1
            self.assertEqual({self.users.by_token(token) for token in used}, {eve})
            if used is kept:
                self.assertRaises(Unauthenticated, self.users.by_token, forgotten)
        self.now_s += signed_sessions.SESSION_S
        self.assertRaises(Unauthenticated, self.users.by_token, kept[0])

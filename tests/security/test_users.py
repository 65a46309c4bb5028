"""Who may what: spans of keys and roles against plain sets, tokens, passwords and logins."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Any

from hypothesis import strategies as st
from twisted.internet.defer import Deferred, succeed
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from txvbcast.errors import Forbidden, Overloaded
from txvbcast.security import passwords, sessions
from txvbcast.security.access import LOCAL, NOBODY, OPEN, Action, AuthContext, Trust, Unauthenticated
from txvbcast.security.passwords import Passwords
from txvbcast.security.permissions import KeyRangeSet
from txvbcast.security.users import Token, User, Users
from txvbcast.wire.key_range import EVERYTHING, KeyRange, with_prefix
from txvbcast.wire.users import Allowed, Permission

#: All keys that there are in a small world, and the places between them.
WORLD = [bytes([a, *rest]) for a in b"abc" for rest in ([], [0], [1], [255])]
BOUNDS = st.sampled_from([b"\0", *WORLD, b"c\xff\0", b"d"])
SPANS = st.builds(KeyRange, BOUNDS, st.none() | BOUNDS)
EVE = AuthContext(Trust.NAMED, "eve")


def at_once(work: Callable[..., Any], *args: Any) -> Deferred[Any]:
    """Instead of a thread."""
    return succeed(work(*args))


def keys_in(span: KeyRange) -> set[bytes]:
    return {key for key in WORLD if span.has(key)}


class KeysTests(unittest.SynchronousTestCase):
    """Spans that are joined."""

    @examples(300)
    @given(spans=st.lists(SPANS, max_size=5), asked=SPANS)
    def test_against_sets(self, spans: list[KeyRange], asked: KeyRange) -> None:
        """What is there has every key that was asked for; and if all are there, nothing is missing between them."""
        keys, there = KeyRangeSet(spans), set().union(*map(keys_in, spans))
        if keys.have(asked):
            self.assertLessEqual(keys_in(asked), there)
        for key in WORLD:
            self.assertEqual(keys.have(KeyRange(key, key + b"\0")), key in there)

    def test_joined(self) -> None:
        """Spans that touch have together what none has alone."""
        keys = KeyRangeSet([KeyRange(b"b", b"c"), KeyRange(b"a", b"b"), KeyRange(b"c", None)])
        self.assertTrue(keys.have(KeyRange(b"a", None)))
        self.assertFalse(keys.have(KeyRange(b"`", b"b")))
        self.assertFalse(KeyRangeSet([KeyRange(b"a", b"b"), KeyRange(b"b\0", None)]).have(KeyRange(b"a", None)))

    def test_everything(self) -> None:
        keys = KeyRangeSet([EVERYTHING])
        for span in (EVERYTHING, KeyRange(b"", None), with_prefix(b""), KeyRange(b"\0", b"\1")):
            self.assertTrue(keys.have(span))
        self.assertFalse(KeyRangeSet([KeyRange(b"\1", None)]).have(EVERYTHING))


class UsersCase(unittest.TestCase):
    """Some users."""

    def setUp(self) -> None:
        self.now_s = 1000.0
        self.users = Users(Passwords(at_once, lambda: self.now_s), lambda: self.now_s)

    def have(self, name: str, *roles: str, **more: Any) -> AuthContext:
        """A user with these roles."""
        self.users.put(name, User(roles, **more))
        self.users.settle()
        return AuthContext(Trust.NAMED, name)

    def refusal(self, call: Callable[..., Any], *args: Any) -> str:
        return str(self.assertRaises(Forbidden, call, *args))


class RightsTests(UsersCase):
    """What roles allow."""

    def test_built_in(self) -> None:
        """Each has what is below it, and operating is beside the keys."""
        for role, may in (
            ("read", {Action.READ}),
            ("write", {Action.READ, Action.WRITE}),
            ("operate", {Action.OPERATE}),
            ("admin", set(Action)),
        ):
            auth = self.have("somebody", role)
            self.assertEqual({right for right in Action if self.users.may(auth, right)}, may)
            self.users.check_known(auth)

    def test_trusted(self) -> None:
        for auth in (OPEN, LOCAL, AuthContext(Trust.LOCAL)):
            for right in Action:
                self.users.check(auth, right)
            self.users.check_known(auth)

    def test_first_user(self) -> None:
        self.users.check(AuthContext(Trust.NAMED, "admin"), Action.ADMIN)

    def test_spans(self) -> None:
        """Of several roles together; who may only write does not read."""
        self.users.roles["a"] = (Permission(Allowed.WRITE, b"a/", b"a0"), Permission(Allowed.READ, b"r", b"r\0"))
        self.users.roles["w"] = (Permission(Allowed.WRITE_ONLY, b"w", b"x"),)
        eve = self.have("eve", "a", "w")
        for right, span, may in (
            (Action.WRITE, with_prefix(b"a/b"), True),
            (Action.READ, with_prefix(b"a/"), True),
            (Action.WRITE, with_prefix(b"a"), False),
            (Action.READ, KeyRange(b"r", b"r\0"), True),
            (Action.WRITE, KeyRange(b"r", b"r\0"), False),
            (Action.WRITE, with_prefix(b"w"), True),
            (Action.READ, with_prefix(b"w"), False),
            (Action.OPERATE, EVERYTHING, False),
        ):
            self.assertEqual(self.users.may(eve, right, span), may, (right, span))
        self.users.check_some(eve, Action.WRITE)
        self.users.check_known(eve)

    def test_refusals(self) -> None:
        """They say who may not do what, and what would change that."""
        eve = self.have("eve")
        for arguments, said in (
            (
                (Action.WRITE, KeyRange(b"app/x", b"app/x\0")),
                "user eve may not write 'app/x': 'vbcast user grant eve ROLE' ",
            ),
            ((Action.READ, with_prefix(b"app/")), "user eve may not read keys that start with 'app/': "),
            ((Action.READ,), "user eve may not read all keys: "),
            ((Action.READ, KeyRange(b"a", b"\xff")), r"user eve may not read keys from 'a' on to before '\\xff': "),
            ((Action.OPERATE,), "(absences, the master, backups): 'vbcast user grant eve operate' allows it"),
            ((Action.ADMIN,), "change members, users and roles: 'vbcast user grant eve admin' allows it"),
        ):
            self.assertIn(said, self.refusal(self.users.check, eve, *arguments))
        self.assertIn("may not see anything", self.refusal(self.users.check_known, eve))
        self.assertIn("may not write any key", self.refusal(self.users.check_some, eve, Action.WRITE))
        self.assertIn("it is not known who asks", self.refusal(self.users.check, NOBODY, Action.READ))
        stranger = AuthContext(Trust.NAMED, "a b")
        self.assertIn("'vbcast user add 'a b' --role ROLE'", self.refusal(self.users.check_known, stranger))

    def test_held(self) -> None:
        """What somebody holds ends with his right, once, and not with that of others."""
        eve, bob, lost = self.have("eve", "read", "write"), self.have("bob", "read"), []
        for auth in (eve, bob, OPEN):
            self.users.hold(auth, Action.READ, with_prefix(b"a"), lambda error, who=auth: lost.append((who, error)))
        let_go = self.users.hold(eve, None, EVERYTHING, lost.append)
        let_go()
        let_go()
        self.have("eve", "write")
        self.assertEqual(lost, [])
        self.have("eve")
        [(who, error)] = lost
        self.assertEqual((who, "user eve may not read" in str(error)), (eve, True))
        self.have("eve", "read")
        self.have("eve")
        self.assertEqual(len(lost), 1)
        self.refusal(self.users.hold, eve, None, EVERYTHING, lost.append)


class WhoTests(UsersCase):
    """Who somebody is."""

    def test_token(self) -> None:
        """It is its user's, until it is removed."""
        token = Token(sha256(b"secret").digest(), "for tests")
        eve = self.have("eve", tokens=(token,))
        self.assertEqual(self.users.by_token("secret"), eve)
        for other in ("", "secre", "secret ", "é", "\ud800", "A" * 10_000):
            self.assertRaises(Unauthenticated, self.users.by_token, other)
        self.have("eve")
        self.assertRaises(Unauthenticated, self.users.by_token, "secret")

    async def test_password(self) -> None:
        """Only the right one is right, and not that of a user who is gone."""
        kept = passwords.hash_of("cafe\u0301")
        self.assertNotIn(b"caf", kept)
        self.assertNotEqual(kept, passwords.hash_of("cafe\u0301"))
        eve = self.have("eve", password=kept)
        self.assertEqual(await self.users.by_password("eve", "caf\u00e9"), eve)
        self.have("bob")
        for name, password in (("eve", "cafe"), ("eve", ""), ("bob", ""), ("nobody", "caf\u00e9"), ("eve", "\ud800")):
            await self.assertFailure(Deferred.fromCoroutine(self.users.by_password(name, password)), Unauthenticated)
        self.users.put("eve", None)
        await self.assertFailure(Deferred.fromCoroutine(self.users.by_password("eve", "caf\u00e9")), Unauthenticated)

    async def test_known_password(self) -> None:
        """One that was right lately costs no second hash; the same for another user does."""
        self.have("eve", password=passwords.hash_of("secret"))
        self.have("bob", password=passwords.hash_of("other"))
        hashed = []
        self.users.passwords._in_thread = lambda work, *args: hashed.append(args[0]) or at_once(work, *args)
        for _ in range(3):
            await self.users.by_password("eve", "secret")
        await self.assertFailure(Deferred.fromCoroutine(self.users.by_password("bob", "secret")), Unauthenticated)
        self.assertEqual(len(hashed), 2)
        self.now_s += passwords.KNOWN_S
        await self.users.by_password("eve", "secret")
        self.assertEqual(len(hashed), 3)
        self.have("eve", "read", password=self.users.users["eve"].password)
        await self.users.by_password("eve", "secret")
        self.assertEqual(len(hashed), 3)
        self.have("eve")
        self.assertEqual(self.users.passwords._known, {})

    def test_many_passwords(self) -> None:
        """A few are hashed at once, some wait, and others are refused."""
        waiting: list[Deferred[Any]] = []
        kept = Passwords(lambda work, *args: waiting.append(Deferred()) or waiting[-1])
        begun = [Deferred.fromCoroutine(kept.hash("x")) for _ in range(passwords.AT_ONCE + passwords.WAITING_MAX)]
        self.assertEqual(len(waiting), passwords.AT_ONCE)
        self.failureResultOf(Deferred.fromCoroutine(kept.hash("x")), Overloaded)
        waiting[0].callback(b"hash")
        self.assertEqual((self.successResultOf(begun[0]), len(waiting)), (b"hash", passwords.AT_ONCE + 1))

    def test_session(self) -> None:
        """It lasts an hour, and no longer than the password."""
        kept = passwords.hash_of("secret")
        eve = self.have("eve", password=kept)
        token = self.users.begin_session("eve")
        other = Users(Passwords(at_once), lambda: self.now_s)
        self.assertRaises(Unauthenticated, other.by_token, token)
        other.put("eve", User(password=kept))
        self.assertEqual((other.by_token(token), self.users.by_token(token)), (eve, eve))
        for place in (0, 20, 60):
            letter = "A" if token[place] != "A" else "B"
            self.assertRaises(Unauthenticated, self.users.by_token, token[:place] + letter + token[place + 1 :])
        self.assertRaises(Unauthenticated, self.users.by_token, token[:-4])
        self.now_s += sessions.SESSION_S
        self.assertRaises(Unauthenticated, self.users.by_token, token)
        self.now_s -= 1
        self.users.by_token(token)
        self.have("eve", password=passwords.hash_of("secret"))
        self.assertRaises(Unauthenticated, self.users.by_token, token)

"""Tests that the public errors, results and credentials can be copied, and sent to another process."""

import copy
import enum
import inspect
import multiprocessing
import pickle
import shutil
import sys
import types
import typing
from collections.abc import Iterator, Mapping
from contextlib import chdir
from importlib import import_module
from pathlib import Path
from typing import Any

import attrs
import msgspec
from twisted.trial.unittest import SynchronousTestCase

from tests.docs.public_api import CLIENTS, PUBLIC, exports, returned_by
from tests.patience import WAIT_S
from tests.security.certified import NOW, TOKEN, directory
from tests.tiers import extended
from txvbcast.client import Credentials, HistoryCompacted, Item, Items, Outcomes
from txvbcast.client.effects import DeliverCommitted, DeliverFailed
from txvbcast.client.failures import CallFailure
from txvbcast.client.kv_results import WatchCursor
from txvbcast.config import Config
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.errors import ConfigError, SubmissionError
from txvbcast.testing import ManagerMistake
from txvbcast.wire.client_messages import Changes, FailureKind

#: The names of the public classes that are no values: they belong to a connection, a node or a file in one process.
HANDLES = {
    "Absence", "AdapterContext", "Client", "Cursor", "DeferredCall", "Events", "KeyValueCluster", "LeaderService",
    "Lease", "Lock", "MemoryClient", "MemoryCluster", "MonotonicReactor", "RunningTimeReactor", "Service", "SqlManager",
    "TwistedLock",
    "Watch", "YamlText",
}  # fmt: skip
#: The samples of the built-in types. None is a default, so that a lost field shows.
SAMPLES = {bool: True, int: 7, float: 1.5, str: "text", bytes: b"bytes", Path: Path("path"), Any: 7, object: "text"}
CLUSTER = "0123456789abcdef"


def public_classes() -> set[type]:
    """Return the classes that the public modules export or the clients return, and the errors defined beside them."""
    found = [each for name in PUBLIC for each in exports(import_module(name)) if isinstance(each, type)]
    for cls in (returned := [import_module(name).Client for name in CLIENTS]):
        returned += set(returned_by(cls)) - set(returned)
    for module in {sys.modules[cls.__module__] for cls in found if is_error(cls)}:
        found += [cls for cls in vars(module).values() if is_error(cls) and cls.__module__ == module.__name__]
    own = {cls for cls in (*found, *returned) if cls.__module__.startswith("txvbcast.")}
    return {cls for cls in own if not (typing.is_protocol(cls) or typing.is_typeddict(cls))}


def is_error(cls: object) -> bool:
    return isinstance(cls, type) and issubclass(cls, BaseException)


def build(kind: Any, given: Mapping[type, object], within: tuple[type, ...] = ()) -> Any:
    """Return an instance of the type ``kind``, from ``given`` or else from the annotations of its constructor."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if kind in given:
        return given[kind]
    if origin is types.UnionType:
        return build(next(each for each in arguments if each not in within), given, within)
    if origin in (typing.Annotated, typing.Literal):
        return arguments[0] if origin is typing.Literal else build(arguments[0], given, within)
    if origin is not None:
        parts = [build(each, given, within) for each in arguments if each is not ...]
        return dict([parts]) if issubclass(origin, Mapping) else frozenset(parts) if origin is frozenset else (*parts,)
    if issubclass(kind, enum.Enum):
        return list(kind)[-1]
    if is_error(kind) and not inspect.isfunction(kind.__init__):
        return kind("text", 7)
    hints = typing.get_type_hints(kind.__init__ if is_error(kind) else kind)
    parameters = inspect.signature(kind).parameters.values()
    values = {each: build(hints[each.name], given, (*within, kind)) for each in parameters}
    by_name = {each.name: values.pop(each) for each in parameters if each.kind is each.KEYWORD_ONLY}
    return kind(*values.values(), **by_name)


def state_of(value: Any) -> Any:
    """Return all that a program can see of a value, in a form that can be compared."""
    if isinstance(value, BaseException):
        return type(value), str(value), repr(value), value.args, vars(value)
    if isinstance(value, Outcomes):
        return type(value), value.committed, value.complete, [state_of(each) for each in value]
    if isinstance(value, Credentials):
        return type(value), repr(value), value.token, value.has_identity, value.context.get_ca_certs()
    assert attrs.has(type(value)) or isinstance(value, msgspec.Struct | list | tuple | enum.Enum), "cannot be compared"
    return type(value), value, getattr(value, "__dict__", None)


def copies(value: object) -> Iterator[Any]:
    yield from (copy.copy(value), copy.deepcopy(value))
    yield from (pickle.loads(pickle.dumps(value, protocol)) for protocol in range(pickle.HIGHEST_PROTOCOL + 1))


class PublicClassTests(SynchronousTestCase):
    def special_samples(self) -> dict[type, object]:
        """Return instances of the classes that annotations do not describe, in the state that they have after use."""
        root = Path(self.mktemp()).absolute()
        (path,) = write_cluster(root, 1, ["127.0.0.1"], 8400, "single", insecure=False)
        credentials = Credentials(cert=root / "certs/admin.pem", token=TOKEN)
        self.assertTrue(credentials.context and credentials.creator)
        items = Items([build(Item, SAMPLES)])
        items.applied = 7
        outcomes = Outcomes(2)
        outcomes.on_committed(DeliverCommitted(1, 0, 7, 0, (b"result",)))
        outcomes.on_failed(DeliverFailed(1, (1,), CallFailure(FailureKind.OUTCOME_UNKNOWN, "silent"), ("id",), 6))
        samples = load(path), credentials, items, outcomes, ManagerMistake("hang", 7, "evidence")
        config = {field.name: getattr(samples[0], field.name) for field in attrs.fields(Config)}
        return {type(each): each for each in (*samples, *filter(attrs.has, config.values()))}

    def test_every_public_error_and_value_survives_copying_and_pickling(self) -> None:
        classes, given, failures = public_classes(), self.special_samples() | SAMPLES, []
        names = {cls.__name__ for cls in classes}
        self.assertLessEqual({*HANDLES, "HistoryCompacted", "LockNotFree", "Veto", "TxnResult", "Reloaded"}, names)
        for cls in classes:
            if cls.__name__ in HANDLES:
                continue
            try:
                value = build(cls, given)
                if isinstance(value, BaseException):
                    value.add_note("a note")
                    value.detail = "an attribute that was set later"
                if isinstance(value, SubmissionError):
                    value.with_code("code")
                for each in copies(value):
                    self.assertEqual(state_of(each), state_of(value))
            except Exception as error:  # noqa: BLE001 - report all classes at once
                failures.append(f"{cls.__module__}.{cls.__name__}: {error!r:.200}")
        self.assertFalse(failures, "\n".join(sorted(failures)))


def watch_compacted_history() -> None:
    WatchCursor("kv", "", 3).add(Changes(1, 90, lost=True))


def trusted_by(credentials: Credentials) -> list[Any]:
    return credentials.context.get_ca_certs()


@extended
class PoolTests(SynchronousTestCase):
    def call_in_worker(self, function: Any, *arguments: object) -> Any:
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            return pool.apply_async(function, arguments).get(WAIT_S)

    def test_error_of_a_worker_arrives(self) -> None:
        error = self.assertRaises(HistoryCompacted, self.call_in_worker, watch_compacted_history)
        self.assertEqual((error.asked, error.oldest, str(error)), (3, 90, str(HistoryCompacted(3, 90))))

    def test_credentials_whose_files_are_gone_fail_in_the_task_instead_of_killing_the_worker(self) -> None:
        root = Path(self.mktemp())
        credentials = Credentials(directory(root, CLUSTER).ca)
        self.assertEqual(self.call_in_worker(trusted_by, credentials), trusted_by(credentials))
        shutil.rmtree(root)
        error = self.assertRaises(ConfigError, self.call_in_worker, trusted_by, credentials)
        self.assertIn("ca.pem", str(error))
        self.assertIn("unreadable", repr(copy.copy(credentials)))


class CredentialsTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.root = Path(self.mktemp()).absolute()
        self.certs = directory(self.root / "certs", CLUSTER)

    def test_relative_paths_keep_their_meaning_in_another_directory(self) -> None:
        for arguments in {"ca": "certs/ca.pem", "token": TOKEN}, {"cert": "certs/admin.pem"}:
            with chdir(self.root):
                expected, credentials = state_of(Credentials(**arguments)), Credentials(**arguments)
            for each in (*copies(credentials), credentials):
                self.assertEqual(state_of(each), expected)

    def test_copy_reloads_changed_files(self) -> None:
        credentials = pickle.loads(pickle.dumps(Credentials(cert=self.certs.files("admin").certificate)))
        before = credentials.context
        self.certs.add_user("bob", NOW)
        for name in "certificate", "key":
            getattr(self.certs.files("bob"), name).replace(getattr(self.certs.files("admin"), name))
        self.assertIsNot(credentials.context, before)
        self.assertIn("bob", repr(credentials))

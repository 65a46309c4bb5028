"""Hosts that run the manual's ``Accounts`` three times: in memory, with its own database, and as an external manager.

The nodes run inside the test's process, with real stores and sockets, and the real commands set them up.
"""

import shutil
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.cluster.embedded import reactor
from tests.cluster.forked import POLL_INTERVAL_S, is_settled_on_lowest
from tests.cluster.running import LONG_TIMEOUT_S
from tests.docs.pages import DOCS, blocks
from tests.patience import WAIT_S
from txvbcast import Service
from txvbcast.client import Credentials, connect
from txvbcast.config import Config
from txvbcast.config.file import load
from txvbcast.deploy.local_cluster import claim_base_port

_example: dict[str, Any] = {"__name__": "accounts_plugin"}
exec(blocks((DOCS / "development/resource-managers.md").read_text(), "python")[0], _example)
Accounts = _example["Accounts"]

KINDS = ("memory", "external", "own")
SETTINGS = f"heartbeat: {{interval: 100ms, timeout: {LONG_TIMEOUT_S}s}}\nsnapshot_every: 4KiB\n"
MANAGERS = "resource_managers: [{name: kv, plugin: kv}, {name: external, plugin: program}]\n"


@attrs.define(eq=False)
class AccountHost:
    """A host whose managers' databases are outside its node's data directory.

    :ivar file: the node's configuration, if it is not in ``home``.
    :ivar errors: the errors that ended the node or the external manager.
    """

    address: str
    home: Path
    file: Path | None = None
    service: Any = None
    client: Any = None
    managers: dict[str, Any] = attrs.field(factory=dict)
    errors: list[BaseException] = attrs.field(factory=list)

    @property
    def config(self) -> Config:
        return load(self.file or next(self.home.glob("node*.yaml")))

    def configure(self, text: str) -> None:
        with open(self.config.file, "a") as file:
            file.write(text)

    def _open(self, kind: str) -> Any:
        self._close(kind)
        self.managers[kind] = Accounts(kind, ":memory:" if kind == "memory" else str(self.home / f"{kind}.db"))
        return self.managers[kind]

    def _close(self, kind: str) -> None:
        if kind in self.managers:
            self.managers.pop(kind).database.close()

    def start(self) -> None:
        service = Service(self.config, [self._open("memory"), self._open("own")], on_halt=self.errors.append)
        service.startService()
        self.service = service

    async def serve(self, admin: Path) -> None:
        """Start the instance of the external manager."""
        client = self.client = await connect(
            str(self.config.listen.client), tls=Credentials(cert=admin), timeout=WAIT_S
        )

        async def run() -> None:
            await client.serve(self._open("external"))

        Deferred.fromCoroutine(run()).addErrback(lambda failure: self.errors.append(failure.value))

    async def stop_serving(self) -> None:
        if self.client is not None:
            client, self.client = self.client, None
            await client.close()

    async def stop(self) -> None:
        """Stop the host without a handover, as a crash would."""
        await self.stop_serving()
        if self.service is not None:
            service, self.service = self.service, None
            service.driver.halt()
            await service.stopService()
        for kind in KINDS:
            self._close(kind)

    def empty(self, *kinds: str) -> None:
        """Delete the databases of some managers."""
        for kind in kinds:
            self._close(kind)
            for path in self.home.glob(f"{kind}.db*"):
                path.unlink()

    def lose_data_directory(self) -> None:
        shutil.rmtree(self.config.data_dir)

    def balances(self) -> dict[str, dict[str, int]]:
        return {kind: dict(each.database.execute("SELECT * FROM accounts")) for kind, each in self.managers.items()}


class AccountsCase(unittest.TestCase):
    """Base class with a running cluster on the hosts ``one``, ``two`` and ``three``, and a ``spare`` host.

    :ivar expected: the balances that the acknowledged credits give.
    :ivar stderr: the error output of the latest command.
    """

    timeout = 300

    async def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.base_port, claim = claim_base_port(3)
        self.addCleanup(claim.close)
        self.hosts = [AccountHost(f"127.0.0.{k}", self.folder / f"host{k}") for k in (1, 2, 3, 4)]
        self.one, self.two, self.three, self.spare = self.hosts
        self.addCleanup(lambda: Deferred.fromCoroutine(self.stop(*self.hosts)))
        self.expected: Counter[str] = Counter()
        await self.set_up_first(self.one, "create")
        self.one.configure(SETTINGS)
        await self.start(self.one)
        for host in (self.two, self.three):
            await self.join(host)
            await self.start(host)
        await self.credit("before", 5)

    @property
    def running(self) -> list[AccountHost]:
        return [host for host in self.hosts if host.service is not None]

    async def until(self, condition: Callable[[], object]) -> None:
        until_s = reactor.seconds() + WAIT_S
        while not condition():
            if reactor.seconds() > until_s:
                found = [(host.errors, host.balances(), host.service.status()["quorum"]) for host in self.running]
                self.fail(f"timed out; expected {self.expected}, and found {found}")
            await deferLater(reactor, POLL_INTERVAL_S)

    async def vbcast(self, *words: object) -> str:
        """Run a command that must succeed, against the first running node, and return its stdout."""
        node = ["--node", self.running[0].config.listen.http] if self.running else []
        result = await deferToThread(vbcast, *node, *words)
        self.stderr = result.stderr
        return str(result.stdout)

    async def set_up_first(self, host: AccountHost, *words: object) -> str:
        """Run ``create`` or ``restore``, configure the external manager, and return the command's stdout."""
        output = await self.vbcast(*words, *self._place(host))
        host.configure(MANAGERS)
        self.signer, self.admin = host, host.home / "certs/admin.pem"
        return output

    def _place(self, host: AccountHost) -> tuple[object, ...]:
        return "--home", host.home, "--host", host.address, "--port", self.base_port + 10

    async def join(self, host: AccountHost) -> None:
        token = await self.vbcast("members", "invite", "--node", self.signer.config.listen.http)
        await self.vbcast("join", token.strip(), *self._place(host))

    async def reset(self, *hosts: AccountHost) -> None:
        for host in hosts:
            self.assertIn("own database, empty it", await self.vbcast("reset", "--yes", "--home", host.home))

    async def start(self, *hosts: AccountHost) -> None:
        """Start nodes, wait until the whole cluster is settled, and start the external managers."""
        for host in hosts:
            host.start()
        await self.until(self._is_settled)
        for host in self.running:
            if host.client is None:
                await host.serve(self.admin)

    def _is_settled(self) -> bool:
        found = [host.service.status() for host in self.running]
        is_listening = all(host.service.listening.called for host in self.running)
        return is_listening and is_settled_on_lowest(found) and all(each["voter"] for each in found[0]["members"])

    async def stop(self, *hosts: AccountHost) -> None:
        await gatherResults([Deferred.fromCoroutine(host.stop()) for host in hosts])

    async def credit(self, name: str, count: int) -> None:
        """Credit an account ``count`` times in each manager, and check the balances on all running hosts."""
        service = self.running[0].service
        await self.until(lambda: service.status()["quorum"]["ok"])
        for kind in KINDS * count:
            await service.submit(kind, f"{name} 1".encode(), timeout=WAIT_S)
        self.expected[name] += count
        await self.until(
            lambda: all(each == self.expected for host in self.running for each in host.balances().values())
        )

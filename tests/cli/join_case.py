"""One real node that invites hosts and signs their certificates."""

import json
from pathlib import Path
from typing import Any

from click.testing import Result
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.cluster.running import LONG_TIMEOUT_S
from tests.polling import until
from txvbcast import Service
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.connection.signer import AnonymousApi
from txvbcast.cli.hosts.host import Host
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.security.credentials import read_authorities


def contents(folder: Path) -> dict[Path, bytes]:
    """Return a host's directories, configuration and certificates. A running node's data is left out."""
    return {path: path.read_bytes() if path.is_file() else b"" for path in (*folder.glob("*"), *folder.glob("certs/*"))}


class JoinCase(unittest.TestCase):
    """Base class with a running signer. Host ``hK`` has its own directory and the address 127.0.0.K."""

    timeout = 60

    async def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        base, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        self.port = base + 10
        self.address = f"127.0.0.1:{self.port + 2}"
        await self.create("h1")

    def host(self, name: str) -> Host:
        return Host(self.folder / name)

    async def create(self, name: str) -> None:
        await self.on(name, "create", "--host", "127.0.0.1", "--port", self.port)
        with (self.folder / name / "node1.yaml").open("a") as file:
            file.write(f"snapshot_every: 3MiB\nheartbeat: {{timeout: {LONG_TIMEOUT_S}s}}\n")
        self.signer = await self.start(name)

    def on_halt(self, error: BaseException) -> None:
        self.fail(error)

    async def start_service(self, name: str) -> Service:
        service = Service(self.host(name).config(), on_halt=self.on_halt)
        service.startService()
        self.addCleanup(lambda: service.running and service.stopService())
        await service.listening
        return service

    async def start(self, name: str) -> Service:
        service = await self.start_service(name)
        await until(lambda: service.status()["quorum"]["ok"] and service.status()["kv_stores"][0]["quota_bytes"])
        await until(lambda: service.status()["state"] == "normal")  # until then, it denies no request
        return service

    async def vbcast(self, *words: object, code: ExitCode = ExitCode.DONE, stdin: str | None = None) -> Result:
        return await deferToThread(
            vbcast, "--node", self.address, *words, code=code, input=stdin, standalone_mode=False
        )

    async def on(self, name: str, *words: object, **options: Any) -> Result:
        return await self.vbcast(*words, "--home", self.folder / name, **options)

    async def invite(self, *words: object) -> str:
        (token,) = (await self.vbcast("members", "invite", *words)).stdout.splitlines()
        return token

    async def join(self, name: str, token: str, *words: object) -> None:
        await self.on(name, "join", token, "--host", f"127.0.0.{name[1]}", *words)

    async def states(self) -> dict[int, str]:
        found = json.loads((await self.vbcast("members", "invitations", "--json")).stdout)["invitations"]
        return {each["node_id"]: each["state"] for each in found}

    async def rejected(self, name: str, *words: object, code: ExitCode = ExitCode.REFUSED) -> str:
        """Run a command that must fail with one line and change nothing, and return the line."""

        def state() -> object:
            home, status = self.folder / name, self.signer.status()
            return home.exists() and contents(home), status["performed"], [each["peer"] for each in status["members"]]

        before = state()
        result = await self.on(name, *words, code=code)
        self.assertEqual((result.output, state()), ("", before))
        (line,) = str(result.exception).splitlines()
        return line

    async def post(self, api: Api, path: str, body: Any) -> Any:
        """Send a request, and return its response or its error."""
        try:
            return await deferToThread(api.send, "POST", path, body=body, wait_s=20)
        except CommandError as failed:
            return failed

    def anonymous(self) -> Api:
        return AnonymousApi(self.address, read_authorities(self.host("h1").certs.ca))

    def client(self, name: str, certificate: str) -> Api:
        return Api(
            f"https://{self.address}", ClientCredentials(cert=self.host(name).certs.files(certificate).certificate)
        )

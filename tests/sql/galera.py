"""A private MariaDB Galera cluster, whose members replicate over loopback."""

import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import SkipTest

from examples.postgres_bank.sandbox.waiting import wait_until
from tests.sql.servers import Database, Mariadb
from txvbcast.deploy.init_files import DEFAULT_HOST, PORTS_PER_NODE
from txvbcast.deploy.local_cluster import claim_base_port

PROVIDER = Path("/usr/lib/galera/libgalera_smm.so")


class Member(Mariadb):
    """A server of a Galera cluster. The one with the first of ``ports`` bootstraps the cluster at each start.

    :param port: its port for replication. State transfers use the next two.
    :param provider_options: settings of the Galera library, as ``NAME=VALUE``.
    """

    def __init__(self, directory: Path, port: int, ports: Sequence[int], provider_options: Sequence[str]) -> None:
        super().__init__(directory)
        own = f"gmcast.listen_addr=tcp://{DEFAULT_HOST}:{port}", f"ist.recv_addr={DEFAULT_HOST}:{port + 1}"
        self._wsrep = [
            "--wsrep-on",
            f"--wsrep-provider={PROVIDER}",
            f"--wsrep-provider-options={';'.join([*own, *provider_options])}",
            f"--wsrep-cluster-address=gcomm://{','.join(f'{DEFAULT_HOST}:{each}' for each in ports)}",
            f"--wsrep-node-address={DEFAULT_HOST}:{port}",
            f"--wsrep-sst-receive-address={DEFAULT_HOST}:{port + 2}",
            "--wsrep-slave-threads=4",
            "--binlog-format=ROW",
            "--innodb-autoinc-lock-mode=2",
            *(["--wsrep-new-cluster"] if port == ports[0] else []),
        ]

    def status(self, name: str) -> str:
        """Return the value of the status variable ``wsrep_NAME``, or "" while a rejoining member rejects clients."""
        try:
            ((_, value),) = self.admin(f"SHOW GLOBAL STATUS LIKE 'wsrep_{name}'")
        except self.error:
            if not self.is_running:
                raise ChildProcessError(f"a Galera member exited:\n{self._log.read_text()[-2000:]}") from None
            return ""
        return str(value)

    def is_synced(self) -> bool:
        return self.status("local_state_comment") == "Synced"

    def _server_command(self) -> list[str]:
        return [*super()._server_command(), *self._wsrep]


def require_galera() -> None:
    """Raise ``SkipTest`` if Galera is not installed."""
    if not PROVIDER.exists():
        raise SkipTest(f"{PROVIDER} does not exist; run 'apt install mariadb-server galera-4'")


@contextmanager
def temporary_galera(schema: Sequence[str], provider_options: Sequence[str] = ()) -> Iterator[list[Database]]:
    """Run a new cluster of three members for the duration of the block, and provide its database on each member."""
    require_galera()
    with ExitStack() as stack:
        base_port, claim = claim_base_port(3)
        stack.enter_context(claim)
        ports, members = [base_port + PORTS_PER_NODE * k for k in (1, 2, 3)], list[Member]()
        for port in ports:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="txvbcast-galera-", dir="/tmp"))
            members.append(Member(Path(directory), port, ports, provider_options))
            stack.callback(members[-1].kill)
        first, *others = members
        first.create()
        wait_until("Galera is bootstrapped", first.is_synced)
        name = first.create_database(*schema).name
        first.stop()
        for member in others:  # with a copy, a member joins without a full state transfer
            subprocess.run(["cp", "-a", first.directory / "data", member.directory], check=True)
        for member in members:
            member.start()
            wait_until("the Galera member has joined", member.is_synced)
        yield [Database(member, name) for member in members]

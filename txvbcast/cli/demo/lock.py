"""The client of ``vbcast demo`` that holds a lock, and is frozen together with its node, as on a paused machine."""

import json
import os
import signal
import subprocess
import time
from contextlib import suppress
from typing import Final

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalCluster
from txvbcast.runtime.children import PYTHON
from txvbcast.runtime.paths import exists

#: The lock's TTL. A holder that resumes has a third of it to renew, so a shorter one would not suit a busy machine.
TTL_S: Final = 6
#: The reason for a loss if the cluster has deleted the lock's key.
EXPIRED: Final = "its lease expired, so another client could have acquired it"
#: The command that runs under the lock. It creates the file that is its argument, and exits when its input is closed.
_COMMAND: Final = ("sh", "-c", ': >"$0"; exec cat')


class LockHolder:
    """A ``vbcast kv lock`` process that is connected to one node. Leaving the context kills it."""

    def __init__(self, cluster: LocalCluster, node_id: int, name: str) -> None:
        self._cluster = cluster
        self._api = cluster[node_id].api
        self._name = name
        self._log = cluster.directory / f"{name}.log"
        self._acquired = cluster.directory / f"{name}.acquired"
        self._resumed_s = 0.0

    def __enter__(self) -> LockHolder:
        words = ["--json", "--node", self._api.url, "kv", "lock", "--ttl", f"{TTL_S}s", self._name]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [*PYTHON, "-m", "txvbcast.cli.main", *words, "--", *_COMMAND, str(self._acquired)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                # The user's credentials are for another cluster.
                env={name: value for name, value in os.environ.items() if not name.startswith("VBCAST_")},
                start_new_session=True,
            )
        return self

    def __exit__(self, *raised: object) -> None:
        with self._process:
            self._process.kill()
        self._acquired.unlink(missing_ok=True)

    def wait_acquired(self) -> None:
        """Wait until the client holds the lock.

        :raises RuntimeError: if the client has exited without it.
        """
        self._cluster.wait(
            "the client holds its lock", lambda: exists(self._acquired) or self._process.poll() is not None
        )
        if not exists(self._acquired):
            raise RuntimeError(f"the client did not acquire its lock: {self._log.read_text(errors='replace').strip()}")

    def freeze(self) -> None:
        """Stop the client with SIGSTOP."""
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume the client with SIGCONT."""
        self._process.send_signal(signal.SIGCONT)
        self._resumed_s = time.monotonic()

    def release(self) -> str | None:
        """Release the lock. Return why it was lost, or None if both the cluster and the client have kept it.

        :raises CommandError: if the node does not respond.
        :raises RuntimeError: if the client reports no result.
        """
        with suppress(subprocess.TimeoutExpired):  # by then, the client has either renewed its lease or given up
            self._process.wait(max(0.0, self._resumed_s + TTL_S / 2 - time.monotonic()))
        query = {"prefix": f"{self._name}/", "timeout_ms": round(TIMEOUT_S * 1000)}
        keys = self._api.get("/v1/kv", query, wait_s=TIMEOUT_S).objects("items")
        try:
            lost = json.loads(self._process.communicate(timeout=TIMEOUT_S)[0])["lost"]
        except (subprocess.TimeoutExpired, ValueError, KeyError) as error:
            raise RuntimeError(f"the lock's client reported no result; see {self._log}") from error
        if not keys:
            return EXPIRED
        if not lost:
            return None
        with suppress(CommandError):  # otherwise the lease could expire while the demo compares the logs
            self._api.send("DELETE", f"/v1/leases/{keys[0]['lease']}")
        return f"the client gave up, although the cluster still had the lock ({lost})"

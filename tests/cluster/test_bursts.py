"""A thousand TLS clients connect to the master at once."""

import json
import signal
from pathlib import Path

from tests.cluster.burst import burst
from tests.cluster.running import ClusterCase
from tests.tiers import sensitive, thorough
from txvbcast.api.fd_limits import allow_open_files
from txvbcast.api.http2.frames import PREFACE, SETTINGS, frame
from txvbcast.config.file import load
from txvbcast.wire.client_messages import ClientHello
from txvbcast.wire.codec import encode_frame

CLIENTS = 1000
REQUESTS = {
    "client": encode_frame(ClientHello(1, 1, "crowd")),
    "http": b"GET /readyz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n",
    "etcd": PREFACE + frame(SETTINGS, 0, 0, b""),
}
#: The number of long turns that are tolerated, for garbage collections.
COLLECTIONS = 2


@thorough
@sensitive
class BurstTests(ClusterCase):
    """The turns are measured in CPU time and relative to the whole burst, so the machine's speed does not decide."""

    timeout = 300

    def turns_s(self) -> list[float]:
        """Return the CPU time of the master's turns since the last call, longest first."""
        report = self.cluster.directory / "turns.json"
        report.unlink(missing_ok=True)
        self.cluster[1].signal(signal.SIGUSR2)
        self.wait_until("the turns are reported", report.exists)
        return sorted(json.loads(report.read_text()), reverse=True)

    def test_every_client_of_every_port_is_answered_in_short_turns_while_writes_commit(self) -> None:
        cluster = self.make()
        with cluster[1].config.open("a") as config:
            config.write(f"limits: {{clients: {CLIENTS}}}\n")
        script = str(Path(__file__).with_name("timed_node.py"))
        self.run_with(lambda node: (script, "turns.json", "--log-format=text", "vbcast", "--config", str(node.config)))
        self.run_cluster()
        allow_open_files(2 * CLIENTS)
        assert cluster.credentials is not None
        self.turns_s()
        with self.load(1, per_s=10.0) as writes:
            for port, request in REQUESTS.items():
                address = getattr(load(cluster[1].config).listen, port)
                responses = burst((address.host, address.port), cluster.credentials.context, request, CLIENTS)
                turns_s = self.turns_s()
                self.assertLess(turns_s[COLLECTIONS], sum(turns_s) / 15, port)
                self.assertEqual(len(responses), CLIENTS, port)
        self.assert_all_committed(writes)
        self.assertEqual(self.events(1, "master_changed", "own_standing"), [])

"""Three real networks over in-memory transports, with dials, Hellos, resets, full buffers and new IDs in random order.

The checks use only what the receivers and the transports see. ``TXVBCAST_SEED`` sets the first seed.
"""

import gc
import itertools
import random
from collections import Counter
from functools import cache, partial
from typing import Any

import attrs
from msgspec.structs import replace
from twisted.internet.error import ConnectionLost
from twisted.internet.protocol import ClientFactory, Protocol
from twisted.trial import unittest

from tests.net.memory_net import BUFFER_BYTES, Host, MemoryNet
from tests.net.samples import EMPTY_LOG, RecordingReceiver, config
from tests.net.test_datagrams import announcement
from tests.net.test_tls import BOTH, PLAIN, TLS, own
from tests.tiers import FIRST_SEED, thorough
from txvbcast.config import Address, MemberConfig
from txvbcast.core.base.inputs import Identity
from txvbcast.net.link_manager import STRANGERS_MAX
from txvbcast.net.network import Network
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.messages import LEVEL, Doubt, Message

IPS = {node_id: f"127.0.0.{node_id}" for node_id in (1, 2, 3)}
MEMBERS = tuple(MemberConfig(node_id, f"n{node_id}", Address(ip, 1)) for node_id, ip in IPS.items())
OTHER_IP = "127.0.0.9"
LINK_BYTES = 40_000

# These limits of virtual time are not imported, so that a wrong constant is found too.
REDIAL_S, HELLO_S, CLOSE_S = 1.01, 5.01, 1.01
#: A restarted node may need one dial that is rejected while its old link is checked, and then another.
RELINK_S = 3 * REDIAL_S

credentials = cache(own)


@attrs.define(eq=False)
class Session:
    """One link as a receiver sees it, from ``peer_up`` to ``peer_down``.

    :ivar source: the number of the peer's session whose messages arrive here.
    :ivar undelivered_bytes: the size of the messages that were sent here, and have not arrived.
    """

    number: int
    identity: Identity
    sent: int = 0
    received: int = 0
    source: int | None = None
    undelivered_bytes: int = 0


class Process(RecordingReceiver):
    """A node's network, and a receiver that checks each event. Disk IDs are increasing numbers.

    :ivar reset_disk: the disk ID at the latest reset. No later message may arrive under an earlier ID.
    """

    def __init__(self, world: World, node_id: int, ip: str = "") -> None:
        start = next(world.numbers)
        super().__init__(lambda: None, Identity(start, str(start), start=start, log=EMPTY_LOG))
        self.world, self.id, self.reset_disk = world, node_id, start
        self.sessions: dict[int, Session] = {}
        self.host = Host(world.net, ip or IPS[node_id])
        has_certificate, has_plain = world.rng.choice(world.modes)
        self.network = Network(
            config(node_id, MEMBERS, insecure=has_plain), self.host, self, LINK_BYTES,
            credentials=credentials(node_id) if has_certificate else None,
        )  # fmt: skip
        self.share_setting()
        self.network.start()

    def share_setting(self) -> None:
        self.setting = str(next(self.world.numbers))
        self.network.share_settings({"setting": self.setting})

    def crash(self, is_silent: bool) -> None:
        self.host.crash(is_silent, self.network.stop)

    def reset(self) -> None:
        self.reset_disk = int(self.own.disk_id)
        self.network.reset_links("reset")

    def send(self, peer: int, size: int = 0) -> None:
        if session := self.sessions.get(peer):
            self.network.send(peer, Doubt(f"{session.number} {session.sent} {self.reset_disk}", "x" * size))
            session.sent += 1
            session.undelivered_bytes += size
            is_limited = session.undelivered_bytes <= LINK_BYTES + 2 * BUFFER_BYTES
            is_read = all(end.other.connected and not end.other.last for end in self.host.ends())
            assert is_limited or not is_read or self.network.sample_link(peer) is None, "a queue exceeds its limit"
        else:
            self.network.send(peer, Doubt("", "must be dropped"))

    def known_disks(self) -> dict[str, Any]:
        return {each.own.disk_id: each.own.promised for each in self.world.nodes.values()}

    def peer_up(self, peer: int, identity: Identity, vms: tuple[str, ...], known: Any) -> None:
        assert peer not in self.sessions, "a link came up twice"
        assert known.get(identity.disk_id, 0) <= identity.promised, "a Hello is compared with a later report"
        super().peer_up(peer, identity, vms, known)
        self.sessions[peer] = Session(len(self.world.sessions), identity)
        self.world.sessions.append(self.sessions[peer])
        self.send(peer)
        self.world.react(self)
        self.world.react(self.world.nodes[peer], 0.2)  # the other side may still be waiting for the Hello

    def peer_down(self, peer: int, reason: str) -> None:
        assert self.sessions.pop(peer, None), "a link went down that was not up"
        super().peer_down(peer, reason)
        self.world.net.reached.update(word for word in ("replaced", "queued", "silent") if word in reason)

    def peer_refused(self, peer: int) -> None:
        assert IPS[peer] in self.host.refused_by and peer not in self.sessions, "a running peer is reported as crashed"
        super().peer_refused(peer)

    def received(self, peer: int, message: Message) -> None:
        if not isinstance(message, Doubt):
            super().received(peer, message)
            return
        assert peer in self.sessions and message.disk_id, "a message was sent or received without a link"
        session, (source, count, disk) = self.sessions[peer], map(int, message.disk_id.split())
        assert session.source in (None, source), "a message has arrived over another link"
        assert count == session.received, "a message was lost, repeated or reordered"
        assert int(session.identity.disk_id) >= disk, "a link carries an outdated identity"
        session.source, session.received = source, count + 1
        self.world.sessions[source].undelivered_bytes -= len(message.reason)
        self.world.react(self)


class World:
    """One seed's run: rounds of random events, after each of which the cluster must recover."""

    def __init__(self, seed: int) -> None:
        random.seed(seed)  # for the jitter of the diallers
        self.rng, self.net, self.numbers = random.Random(seed), MemoryNet(), itertools.count(1)
        self.modes = {3: (PLAIN, BOTH), 7: (BOTH, TLS), 11: (TLS,), 15: (TLS,)}.get(seed % 16, (PLAIN,))
        self.seed, self.is_calm = seed, False
        self.sessions: list[Session] = []
        self.nodes: dict[int, Process] = {}
        for node_id in IPS:
            self.nodes[node_id] = Process(self, node_id)

    def play(self) -> None:
        faults = [self.new_id, self.reset, self.reopen, self.redial, self.cut, self.stall, self.burst, self.restart]
        faults += [self.progress, self.wait, self.probe, self.change_setting]
        episodes = [self.outage, self.partition, self.freeze, self.rejection, self.removal, self.replace_silently]
        episodes += [self.stop_and_start, self.lose_one_end, self.overflow, self.strangers, self.clone]
        for episode in (self.rng.choice(episodes), episodes[self.seed % len(episodes)]):
            chosen = self.rng.sample(faults, self.rng.randint(2, len(faults)))
            self.is_calm = False
            for _ in range(self.rng.randint(10, 120)):
                if self.rng.random() < 0.25:
                    self.rng.choice(chosen)(*self.two())
                else:
                    self.step()
                self.check()
            self.recover()
            episode(*self.two())
            self.recover()
        self.check_steady_state()
        for node in self.nodes.values():
            self.stop(node)

    def two(self) -> list[Process]:
        return self.rng.sample([*self.nodes.values()], 2)

    def pairs(self) -> list[tuple[Process, Process]]:
        return [*itertools.permutations(self.nodes.values(), 2)]

    def step(self) -> None:
        if (pending := self.net.pending()) and self.rng.random() < 0.8:
            self.rng.choice(pending).deliver(self.rng.choice((0.0, 0.5, 1.0, 1.0, 1.0, 1.0)))
        else:
            self.net.clock.advance(self.rng.choice((0.0, 0.01) if pending else (0.0, 0.1, 0.5)))

    def run(self, seconds: float) -> None:
        self.net.run(seconds, self.check)

    def react(self, node: Process, chance: float = 0.03) -> None:
        """Sometimes take a new ID inside a callback, as a node does that learns of its rollback from a peer."""
        if not self.is_calm and node.host.listening and self.rng.random() < chance:
            self.new_id(node, node)

    # --- random events ---

    def new_id(self, node: Process, peer: Process) -> None:
        node.own = replace(node.own, disk_id=str(next(self.numbers)))
        self.net.reached["new ID in a handshake"] += len(node.host.ends()) > len(node.sessions)
        if self.rng.random() < 0.5:
            node.reset()
        else:  # the ID is not durable yet
            node.host.callLater(0.01, node.reset)

    def reset(self, node: Process, peer: Process) -> None:
        node.reset()
        assert node.network.sample_link(peer.id) is None, "a link has survived a reset"

    def reopen(self, node: Process, peer: Process) -> None:
        node.network.reopen_link(peer.id, "reopened")
        assert node.network.sample_link(peer.id) is None, "a link was not reopened"

    def redial(self, node: Process, peer: Process) -> None:
        node.network.redial(peer.id)

    def cut(self, node: Process, peer: Process) -> None:
        if ends := [end for end in node.host.ends() if end.protocol is not None]:
            end = self.rng.choice(ends)
            end.is_stalled = self.rng.random() < 0.5  # the other end learns of it late
            end.lose(ConnectionLost())

    def stall(self, node: Process, peer: Process) -> None:
        if ends := node.host.ends():
            self.rng.choice(ends).is_stalled ^= True

    def burst(self, node: Process, peer: Process) -> None:
        for _ in range(self.rng.randint(1, 12)):
            node.send(peer.id, self.rng.choice((0, 100, 3000, 12_000)))

    def restart(self, node: Process, peer: Process) -> None:
        if self.rng.random() < 0.3:
            self.stop(node)
        else:
            node.crash(is_silent=False)
        self.nodes[node.id] = Process(self, node.id)

    def progress(self, node: Process, peer: Process) -> None:
        for each in self.nodes.values():
            each.own = replace(each.own, promised=each.own.promised + 1)

    def wait(self, node: Process, peer: Process) -> None:
        self.net.clock.advance(self.rng.choice((0.3, 1.1, 6.0)))

    def probe(self, node: Process, peer: Process) -> None:
        node.network.probe_link(peer.id)

    def change_setting(self, node: Process, peer: Process) -> None:
        node.share_setting()

    # --- single faults in a healthy cluster ---

    def outage(self, node: Process, peer: Process) -> None:
        peer.refused.clear()
        node.crash(is_silent=False)
        self.run(0.1)
        assert peer.refused == [node.id], "a crash was not detected"
        self.check_dial_rate(node)
        self.nodes[node.id] = Process(self, node.id)

    def partition(self, node: Process, peer: Process) -> None:
        self.net.isolated.add(node.host.ip)
        node.reset()
        self.check_dial_rate(node)
        self.net.isolated.clear()
        for one, other in self.pairs():
            one.network.redial(other.id)
        self.run(0)
        assert len(node.sessions) == 2, "a redial has waited for an earlier attempt"

    def freeze(self, node: Process, peer: Process) -> None:
        """Stall new connections at a random point of their handshakes."""
        node.reset()
        for _ in range(self.rng.randint(5, 40)):
            self.step()
        ends = [*self.net.ends]
        for end in ends:
            end.is_stalled = True
        self.run(REDIAL_S)
        dialler = self.nodes[max(IPS)]
        for each in self.nodes.values():
            self.redial(dialler, each)
        self.run(REDIAL_S)
        assert len(dialler.sessions) == 2, "a redial has waited for a stalled handshake"
        self.run(HELLO_S - REDIAL_S)
        for each in self.nodes.values():
            assert sum(end in ends for end in each.host.ends()) <= len(each.sessions), "a handshake has no timeout"

    def rejection(self, node: Process, peer: Process) -> None:
        node.rejection_reasons[LEVEL] = "rejected"
        node.reset()
        self.run(0)
        ups = node.ups(peer.id)
        self.check_dial_rate(node, 2)
        assert node.ups(peer.id) == ups, "a rejected peer was linked"
        node.rejection_reasons.clear()

    def removal(self, node: Process, peer: Process) -> None:
        members = node.network.members
        node.removal_notices[peer.id] = "removed"
        node.network.set_members(tuple(each for each in members if each.id != peer.id))
        self.run(CLOSE_S)
        assert len(peer.removed_by) == 1 and peer.id not in node.sessions, "a removed member is still linked"
        self.stop(peer)
        node.removal_notices.clear()
        node.network.set_members(members)
        self.nodes[peer.id] = Process(self, peer.id)

    def replace_silently(self, node: Process, peer: Process) -> None:
        """Replace the dialling node's machine. Its old connections never report an error."""
        node = self.nodes[max(IPS)]
        for end in node.host.ends():
            end.is_stalled = True
        node.crash(is_silent=True)
        self.nodes[node.id] = Process(self, node.id)
        self.run(RELINK_S)
        assert self.nodes[1].sessions[node.id].identity.start != node.own.start, "a dead process keeps its link"

    def lose_one_end(self, node: Process, peer: Process) -> None:
        """Close the dialling node's connections unnoticed. Its last messages arrive after its new connections."""
        node = self.nodes[max(IPS)]
        node.send(1)
        self.net.clock.advance(0)
        ends, older = node.host.ends(), self.nodes[1].sessions[node.id]
        for end in ends:
            end.is_stalled = True
            end.lose(ConnectionLost())
        self.run(REDIAL_S)
        assert self.nodes[1].sessions[node.id] is not older, "a newer connection was not accepted"
        assert not any(end.other.connected for end in ends), "a replaced connection stays open"

    def overflow(self, node: Process, peer: Process) -> None:
        while peer.id in node.sessions:
            node.send(peer.id, self.rng.randint(1000, 12_000))
            self.net.clock.advance(0)

    def strangers(self, node: Process, peer: Process) -> None:
        """Open too many connections that send nothing, or something other than Hello."""
        sessions, host = len(self.sessions), Host(self.net, OTHER_IP)
        for _ in range(STRANGERS_MAX + 2):
            host.connectTCP(node.host.ip, 1, ClientFactory.forProtocol(Protocol), 1).deliver(1.0)
        self.run(0)
        assert len(host.ends()) == STRANGERS_MAX, "connections without a Hello are not limited"
        host.ends()[0].write(self.rng.randbytes(40))
        host.ends()[1].write(encode_frame(Doubt("", "before Hello")))
        self.run(HELLO_S)
        assert not host.ends() and len(self.sessions) == sessions, "strangers have stayed, or have closed a link"

    def clone(self, node: Process, peer: Process) -> None:
        sessions, clone = dict(node.sessions), Process(self, node.id, OTHER_IP)
        self.run(RELINK_S)
        assert len(clone.superseded_by) == 1 and node.sessions == sessions, "a clone was not rejected"
        self.stop(clone)

    def stop_and_start(self, node: Process, peer: Process) -> None:
        session = node.sessions[peer.id]
        for _ in range(3):
            node.send(peer.id, 2 * BUFFER_BYTES)
            self.net.clock.advance(0)
        self.stop(node)
        assert not session.undelivered_bytes, "a stopping node has dropped its last messages"
        self.nodes[node.id] = Process(self, node.id)

    # --- checks ---

    def check(self) -> None:
        for node in self.nodes.values():
            assert not (node.superseded_by or node.diverged), "a node was reported as superseded or diverged"
            assert all(is_up == (peer in node.sessions) for peer, is_up in node.network.links().items())

    def check_dial_rate(self, node: Process, seconds: int = 5) -> None:
        """Check that the dials to or from an unavailable node back off, but continue."""
        pairs = [(one.host, other.host) for one, other in self.pairs() if one.id > other.id and node in (one, other)]
        self.run(2)
        before = [one.dialled[other.ip] for one, other in pairs]
        self.run(seconds)
        for (one, other), earlier in zip(pairs, before, strict=True):
            dials = one.dialled[other.ip] - earlier
            assert not one.listening or seconds - 1 <= dials <= 3 * seconds, f"{dials} dials in {seconds} s"

    def stop(self, node: Process) -> None:
        stopped: list[None] = []
        node.network.stop().addCallback(stopped.append)
        self.run(CLOSE_S)
        assert stopped, "a network does not stop"
        left = node.sessions or node.host.ends() or node.host.timers() or node.host.listening
        assert not left, f"a stopped network has left {left}"

    def recover(self) -> None:
        """End the faults. Each pair must then have one link, which has the current identities and has lost nothing."""
        self.is_calm = True
        for end in self.net.ends:
            end.is_stalled = False
        self.run(RELINK_S)
        for node, peer in self.pairs():
            assert peer.id in node.sessions and node.id in peer.sessions, f"nodes {node.id} and {peer.id} have no link"
            session = node.sessions[peer.id]
            assert session.identity.disk_id == peer.own.disk_id, "a link carries an outdated identity"
            assert session.received == peer.sessions[node.id].sent, "a link is up, but does not deliver"
            assert len(node.host.ends()) == len(node.sessions), "a connection has leaked"
            assert node.network.setting_values("setting") == {each.setting for each in self.nodes.values()}
            assert not node.removed_by
            node.network.send_datagram(peer.id, datagram := announcement(next(self.numbers)))
            assert peer.got[-1:] == [(node.id, datagram)], "a datagram was lost"

    def check_steady_state(self) -> None:
        """Check that healthy links carry load, answer probes and stay up, and that they reopen without a backoff."""
        sessions, answered = len(self.sessions), []
        for node, peer in self.pairs() * 2:
            node.network.test_link(peer.id, partial(answered.append, peer))
            self.run(0)
            for _ in range(2):
                node.send(peer.id, LINK_BYTES * 2 // 5)
                self.net.clock.advance(0)
            self.run(0)
            node.send(peer.id, LINK_BYTES * 4 // 5)
            self.run(0)
        self.run(HELLO_S)
        self.recover()
        assert len(self.sessions) == sessions, "a healthy link was closed"
        assert len(answered) == 2 * len(self.pairs()), "a probe was not answered"
        self.nodes[2].reset()
        self.run(0.1)
        assert len(self.nodes[2].sessions) == 2, "the backoff has outlasted a working link"


class RandomLinkTests(unittest.SynchronousTestCase):
    def play(self, count: int) -> Counter[str]:
        self.addCleanup(random.setstate, random.getstate())
        self.addCleanup(gc.collect)  # so that an unhandled error in a Deferred fails this test
        reached: Counter[str] = Counter()
        for seed in range(FIRST_SEED, FIRST_SEED + count):
            world = World(seed)
            try:
                world.play()
            except Exception as error:  # noqa: BLE001 - raised again with the seed
                repeat = f"to repeat: TXVBCAST_SEED={seed} scripts/test {self.id()}"
                raise AssertionError(f"{error!r}; {repeat}").with_traceback(error.__traceback__) from None
            reached += world.net.reached
        return reached

    def test_links_deliver_in_order_under_the_current_identity_and_recover(self) -> None:
        self.assertEqual(
            set(self.play(32)), {"buffer drained", "new ID in a handshake", "replaced", "queued", "silent"}
        )

    @thorough
    def test_many_seeds(self) -> None:
        self.play(1000)

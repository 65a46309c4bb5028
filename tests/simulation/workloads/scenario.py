"""Scenarios: scripts of commands for a simulated cluster, interleaved with their expected output.

Each line is a command, and the indented lines below it are its output. The output contains no times, so it changes only
when behaviour does. The idea comes from the data-driven tests of etcd-io/raft.
"""

from collections.abc import Callable
from typing import Final

from tests.simulation.world import World
from txvbcast.config import ProtocolConfig, QuorumConfig
from txvbcast.config.units import parse_duration
from txvbcast.errors import NoQuorum, Unsafe
from txvbcast.events import ChangeOutcome
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.node.absence.policy import OPERATOR
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.wire.messages import Mode

#: Kinds of event that the ``events`` command prints.
PRINTED_EVENTS: Final = (
    "node_inactive",
    "node_catching_up",
    "node_normal",
    "node_failed",
    "master_changed",
    "quorum_lost",
)
#: Time limit for ``until`` and other commands that wait.
TIMEOUT_S = 30.0


def play(text: str) -> str:
    """Run a scenario and return its text with the actual output in place of the expected output."""
    player = Player()
    lines: list[str] = []
    for line in text.splitlines():
        if line.startswith("  "):
            continue
        lines.append(line)
        if line and not line.startswith("#"):
            lines.extend(f"  {output}" for output in player.do(line))
    return "\n".join(lines) + "\n"


class Player:
    """An interpreter for the commands of one scenario."""

    def __init__(self) -> None:
        self.world = World()
        self._events_printed = 0
        self._named: dict[str, Outcome] = {}
        self._changes: dict[int, Absence] = {}
        self._output: list[str] = []
        self._number = 0
        self._loading: tuple[int, ...] = ()

    def do(self, line: str) -> list[str]:
        """Run a command and return its output lines.

        :raises ValueError: if the command is unknown.
        """
        name, *words = line.split()
        plain = [word for word in words if "=" not in word]
        named = dict(word.split("=", 1) for word in words if "=" in word)
        command: Callable[..., None] | None = getattr(self, f"do_{name}", None)
        if command is None:
            raise ValueError(f"unknown command {name!r}")
        self._output = []
        command(*plain, **named)
        return self._output

    def emit(self, text: str) -> None:
        """Add a line to the current command's output."""
        self._output.append(text)

    # --- the cluster ----------------------------------------------------------------------

    def do_cluster(self, nodes: str = "3", seed: str = "1", planned_floor: str = "") -> None:
        """``cluster nodes=2 planned_floor=1``: start a new cluster. Without a floor, absences take no votes."""
        quorum = QuorumConfig(int(planned_floor)) if planned_floor else QuorumConfig()
        self.world = World(int(seed), int(nodes), config=ProtocolConfig(1, (), quorum=quorum))

    def do_run(self, duration: str) -> None:
        """``run 500ms``: advance virtual time."""
        self.world.run(parse_duration(duration))

    def do_until(self, what: str, *words: str) -> None:
        """Advance virtual time until a condition holds.

        The forms are ``until settled`` (the cluster is idle), ``until master 2``, ``until answered NAME`` (that
        transaction has a result) and ``until held 2`` (node 2 is withholding a vote).
        """
        conditions: dict[str, Callable[[], bool]] = {
            "settled": self.world.quiet,
            "master": lambda: self.world.master() == int(words[0]),
            "answered": lambda: self._named[words[0]].answer is not None,
            "held": lambda: bool(self.world.nodes[int(words[0])].recorder.held),
        }
        self.world.run_until(conditions[what], TIMEOUT_S, f"until {what} {' '.join(words)}")

    def do_events(self) -> None:
        """``events``: print each distinct event since the last ``events``, with the nodes that reported it."""
        seen: dict[str, set[int]] = {}
        for _, node_id, event in self.world.events[self._events_printed :]:
            if event["kind"] in PRINTED_EVENTS:
                seen.setdefault(f"{event['kind']} {event['node_id']}", set()).add(node_id)
        self._events_printed = len(self.world.events)
        for text, nodes in seen.items():
            self.emit(f"{text}, on nodes {', '.join(map(str, sorted(nodes)))}")

    def do_status(self) -> None:
        """``status``: print every node's state, master and voters."""
        for node in self.world.nodes.values():
            replica = node.driver.replica
            voters = ", ".join(map(str, replica.journal.table.voters))
            alive = "dead" if not node.running else "frozen" if node.frozen else replica.own.state.value
            self.emit(f"node {node.node_id}: {alive}, master {replica.master}, voters {voters}")

    def do_check(self) -> None:
        """``check``: check that the logs are equal and match the clients' results, and print the outcome counts."""
        self.world.check()
        kinds: dict[str, int] = {}
        for outcome in self.world.outcomes:
            kinds[outcome.kind] = kinds.get(outcome.kind, 0) + 1
        self.emit(", ".join(f"{kind} {count}" for kind, count in sorted(kinds.items())) or "nothing submitted")

    # --- clients ----------------------------------------------------------------------------

    def do_submit(self, node: str, name: str, mode: str = "broadcast", timeout: str = "5s") -> None:
        """``submit 2 NAME mode=2pc``: submit a transaction on node 2."""
        self._named[name] = self.world.submit(int(node), name.encode(), Mode(mode), parse_duration(timeout))

    def do_outcome(self, name: str) -> None:
        """``outcome NAME``: print the outcome of a transaction."""
        outcome = self._named[name]
        who = getattr(outcome.answer, "who", ())
        reason = getattr(outcome.answer, "reason", "")
        named = f" (nodes {', '.join(map(str, who))})" if who else ""
        self.emit(f"{outcome.kind}{': ' + reason if reason else ''}{named}")

    def do_load(self, *nodes: str, every: str = "10ms", mode: str = "broadcast") -> None:
        """``load 2 3 every=10ms``: submit transactions on these nodes continuously. A bare ``load`` stops."""
        self._loading = tuple(map(int, nodes))
        self._load(self._loading, parse_duration(every), Mode(mode))

    def _load(self, nodes: tuple[int, ...], every_s: float, mode: Mode) -> None:
        if nodes is not self._loading:
            return
        for node_id in nodes:
            self._number += 1
            self.world.submit(node_id, b"load %d" % self._number, mode)
        self.world.clock.callLater(every_s, self._load, nodes, every_s, mode)

    def do_read(self, node: str) -> None:
        """``read 2``: run a linearizable read on node 2."""
        responses: list[str] = []
        read = self.world.nodes[int(node)].driver.read_barrier()
        read.addCallbacks(
            lambda seq: responses.append("served"),
            lambda failure: responses.append(f"{failure.trap(NoQuorum).__name__}: {failure.value.reason}"),
        )
        self.world.run_until(lambda: bool(responses), TIMEOUT_S, "the read")
        self.emit(responses[0])

    def do_refuse(self, node: str, reason: str = "") -> None:
        """``refuse 2 reason=full``: make node 2 vote against transactions. Without a reason, it accepts them again."""
        self.world.nodes[int(node)].recorder.refuse = lambda tx: reason

    def do_hold(self, node: str) -> None:
        """``hold 2``: make node 2 withhold its votes until ``answer 2``."""
        self.world.nodes[int(node)].recorder.holding = True

    def do_answer(self, node: str) -> None:
        """``answer 2``: make node 2 cast its withheld votes, and vote immediately from now on."""
        self.world.nodes[int(node)].recorder.holding = False
        self.world.nodes[int(node)].recorder.answer()

    def do_prepared(self) -> None:
        """``prepared``: print each node's prepared and aborted transactions."""
        for node in self.world.nodes.values():
            recorder = node.recorder
            names = ", ".join(tx.payload.decode() for tx in recorder.prepared.values()) or "nothing"
            released = ", ".join(payload.decode() for payload in recorder.aborted) or "nothing"
            self.emit(f"node {node.node_id}: prepared {names}, released {released}")

    # --- absences and faults --------------------------------------------------------------------

    def do_announce(self, node: str, expected: str = "4s", kind: str = "migrate_out", hasty: str = "no") -> None:
        """``announce 1 expected=4s``: announce node 1's absence and, unless ``hasty=yes``, wait for the response."""
        responses: list[Absence] = []
        begun = self.world.nodes[int(node)].driver.absences.begin(
            kind, parse_duration(expected), holdable=hasty == "no"
        )
        begun.addCallback(responses.append)
        begun.addCallback(lambda _: self._changes.__setitem__(int(node), responses[0]))
        if hasty == "no":
            self.world.run_until(lambda: bool(responses), TIMEOUT_S, "a response to the announcement")
            self.emit("confirmed" if responses[0].confirmed else f"not confirmed: {responses[0].unsafe}")

    def do_tell(self, node: str, member: str, expected: str = "4s", kind: str = "migrate_out") -> None:
        """``tell 2 3 expected=4s``: announce node 3's absence by proxy through node 2."""
        responses: list[Absence] = []
        begun = self.world.nodes[int(node)].driver.absences.begin(kind, parse_duration(expected), member=int(member))
        begun.addCallback(responses.append)
        self.world.run_until(lambda: bool(responses), TIMEOUT_S, "a response to the proxy announcement")
        self.emit("confirmed" if responses[0].confirmed else f"not confirmed: {responses[0].unsafe}")

    def do_end(self, node: str, outcome: ChangeOutcome = "done") -> None:
        """``end 1``: end all open VM changes on node 1."""
        driver = self.world.nodes[int(node)].driver
        for record in driver.absences.documents():
            if record["outcome"] is None:
                driver.absences.end(int(str(record["change_id"])), outcome)

    def do_estimate(self, node: str, expected: str) -> None:
        """``estimate 1 9s``: update the remaining duration of node 1's latest VM change."""
        driver = self.world.nodes[int(node)].driver
        latest = max(int(str(record["change_id"])) for record in driver.absences.documents())
        driver.absences.update(latest, parse_duration(expected))

    def do_may(self, node: str) -> None:
        """``may 2``: print ``yes`` if node 2 may be absent now, or the reason why not."""
        self.emit(self.world.nodes[int(node)].driver.absences.refusal(policy=OPERATOR) or "yes")

    def do_freeze(self, *nodes: str) -> None:
        """``freeze 1``: pause the node's process."""
        for node in nodes:
            self.world.freeze(int(node))

    def do_thaw(self, *nodes: str) -> None:
        """``thaw 1``: resume the node's process."""
        for node in nodes:
            self.world.thaw(int(node))

    def do_crash(self, *nodes: str) -> None:
        """``crash 1``: kill the node's process."""
        for node in nodes:
            self.world.crash(int(node))

    def do_restart(self, *nodes: str) -> None:
        """``restart 1``: restart a killed node."""
        for node in nodes:
            self.world.restart(int(node))

    def do_isolate(self, node: str) -> None:
        """``isolate 3``: cut node 3 off."""
        self.world.network.isolate(int(node))

    def do_heal(self) -> None:
        """``heal``: remove all network faults."""
        self.world.network.heal()

    def do_move(self, asked: str, to: str) -> None:
        """``move 3 2``: ask node 3 to make node 2 the master."""
        responses: list[str] = []
        moving = self.world.nodes[int(asked)].driver.move_master(int(to))
        moving.addCallbacks(
            lambda _: responses.append("moved"),
            lambda failure: responses.append(f"{failure.trap(Unsafe).__name__}: {failure.value}"),
        )
        self.world.run_until(lambda: bool(responses), TIMEOUT_S, "the move")
        self.emit(responses[0])

"""A session that serves an external resource manager prefers its home node, and is a guest at any other."""

from typing import Any

from tests.client.test_session import NODES, SessionCase
from txvbcast.client.effects import Dial, Effect
from txvbcast.client.targets import HOME_PAUSE_S_MAX
from txvbcast.wire import client_messages as wire

HOME = "tcp:node1:8411"


class HomeTests(SessionCase):
    def welcome(self, link: int, node_id: int, **facts: Any) -> list[Effect]:
        return super().welcome(link, node_id, newest=max(wire.CLIENT_OPCODES), **facts)

    def serve(self) -> list[Effect]:
        return self.do(self.session.ask(self.now_s, 1, wire.AskWork(1, "conf", 0), None))

    def polls(self, produced: list[Effect]) -> list[tuple[int, bool]]:
        """Return the link and the guest flag of each poll."""
        return [(link, poll.guest) for link, poll in self.sent(wire.AskWork, produced)]

    def next_dial_home(self) -> int:
        """Wait for the session to dial its home, and return the link."""
        (dial,) = (each for each in self.of(Dial, self.wait(HOME_PAUSE_S_MAX)) if each.address == HOME)
        return dial.link

    def leave_home(self) -> None:
        """Start serving at node 1, which then leaves. Connect to both other nodes."""
        self.connect()
        self.assertEqual(self.polls(self.serve()), [(1, False)])
        self.assertEqual(self.polls(self.receive(1, wire.Leaving("snapshot"))), [(2, True)])
        self.welcome(3, 5 - self.standby)

    def test_session_returns_once_its_home_serves_again(self) -> None:
        self.leave_home()
        self.assertEqual(self.polls(self.welcome(self.next_dial_home(), 1, serving=False, passes_on=True)), [])
        link = self.next_dial_home()
        produced = self.welcome(link, 1)
        self.assertEqual((self.session.node_id, self.polls(produced)), (1, [(link, False)]))
        self.assertEqual([number for number, _ in self.sent(wire.Unfollow, produced)], [2])
        self.assertEqual(self.of(Dial, self.wait(10.0)), [])

    def test_home_is_dialled_promptly_throughout_a_restart(self) -> None:
        self.leave_home()
        link = self.next_dial_home()
        self.do(self.session.opened(self.now_s, link))
        self.receive(link, wire.Refused("node 1 is stopping", NODES))
        for _ in range(10):
            self.lose(self.next_dial_home(), "connection refused")
        self.welcome(self.next_dial_home(), 1)
        self.assertEqual(self.session.node_id, 1)

    def test_session_moves_to_a_home_that_answered_late_when_it_starts_serving(self) -> None:
        self.begin(HOME, "tcp:node2:8421")
        self.wait(0.15)
        self.welcome(2, 2)
        self.welcome(1, 1)
        self.assertEqual(self.session.node_id, 2)
        self.assertEqual(self.polls(self.serve()), [(1, False)])

    def test_guest_votes_again_once_its_home_is_removed(self) -> None:
        self.leave_home()
        self.assertEqual(self.polls(self.receive(2, wire.Pong(0, NODES[1:]))), [(2, False)])
        self.assertEqual(self.of(Dial, self.wait(10.0)), [])

    def test_home_that_replays_an_old_member_list_does_not_count_as_removed(self) -> None:
        self.leave_home()
        self.assertEqual(self.polls(self.welcome(self.next_dial_home(), 1, serving=False, nodes=NODES[1:])), [])
        link = self.next_dial_home()
        self.assertEqual(self.polls(self.welcome(link, 1)), [(link, False)])

    def test_standby_with_an_old_member_list_does_not_end_the_search_for_home(self) -> None:
        self.leave_home()
        self.assertEqual(self.polls(self.receive(3, wire.Pong(0, NODES[1:]))), [])
        link = self.next_dial_home()
        self.assertEqual(self.polls(self.welcome(link, 1)), [(link, False)])

    def test_session_that_serves_nothing_stays_where_it_is(self) -> None:
        self.connect()
        self.receive(1, wire.Leaving("snapshot"))
        self.welcome(3, 5 - self.standby)
        self.assertEqual(self.of(Dial, self.wait(10.0)), [])

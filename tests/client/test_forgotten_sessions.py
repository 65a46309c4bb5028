"""A client whose session or results the cluster no longer remembers."""

from tests.client.test_session import SessionCase
from txvbcast.client.effects import DeliverFailed, Effect
from txvbcast.wire.client_messages import Committed, Failed, FailureKind, Pong, Submit


class ForgottenSessionTests(SessionCase):
    def connect_at(self, **facts: int) -> None:
        self.begin(new_name=lambda: "t")
        self.welcome(1, 1, **facts)
        self.welcome(2, 2, applied=50)

    def refuse(self, link: int, batch: int, applied: int = 90, code: str = "session-forgotten") -> list[Effect]:
        return self.receive(link, Failed(batch, (0,), FailureKind.OUTCOME_UNKNOWN, "why", code=code, applied=applied))

    def sinces(self, produced: list[Effect] | None = None) -> list[object]:
        return [submit.since for _, submit in self.sent(Submit, produced)]

    def test_every_attempt_names_the_seq_from_before_the_first(self) -> None:
        self.connect_at(applied=7)
        self.submit(2)
        self.receive(1, Committed(1, 0, 8, 0, (b"",)))
        self.submit(ticket=2, request_ids=["order"])
        self.receive(1, Pong(1, applied=9))
        self.submit(ticket=3)
        self.lose(1)
        self.assertEqual(self.sinces(), [7, 8, 9] * 2)

    def test_resend_is_protected_although_the_first_node_reports_no_seq(self) -> None:
        self.connect_at()
        self.submit()
        self.lose(1)
        self.assertEqual(self.sinces(), [0, 0])

    def test_refused_resend_fails_at_once_and_keeps_the_session(self) -> None:
        self.connect_at(applied=7)
        self.submit()
        self.lose(1)
        self.assertEqual(self.sinces(self.refuse(2, 2)), [])
        self.assertEqual((self.reported.kinds(), self.session.name), ({0: "outcome-unknown"}, "s"))

    def test_refused_only_attempt_starts_over_but_its_neighbour_does_not(self) -> None:
        self.connect_at(applied=7)
        self.submit(2)
        self.assertEqual(self.sinces(self.refuse(1, 1)), [90])
        self.assertEqual(self.sinces(self.lose(1)), [7])
        self.assertEqual(self.reported.kinds(), {})

    def test_resubmission_after_an_unknown_outcome_keeps_its_since_and_only_its_neighbour_starts_over(self) -> None:
        self.connect_at(applied=7)
        self.submit(request_ids=["order#1"])
        self.refuse(1, 1, applied=20, code="already-applied")
        self.submit(2, ticket=2, request_ids=["order#1", "new"])
        self.assertEqual(self.sinces(), [7, 7])
        failed = Failed(2, (0, 1), FailureKind.OUTCOME_UNKNOWN, "why", code="session-forgotten", applied=90)
        produced = self.receive(1, failed)
        self.assertEqual([(each.request_ids, each.since) for _, each in self.sent(Submit, produced)], [(("new",), 90)])
        (reported,) = (each for each in produced if isinstance(each, DeliverFailed))
        self.assertEqual((reported.places, reported.since), ((0,), 7))

    def test_refusal_by_a_node_that_lags_is_retried_after_a_delay(self) -> None:
        self.connect_at(applied=7)
        self.submit()
        self.assertEqual(self.sinces(self.refuse(1, 1, applied=7)), [])
        self.assertEqual(self.sinces(self.wait(0.1)), [7])

    def test_applied_request_without_a_result_fails_at_once_and_keeps_the_session(self) -> None:
        self.connect_at(applied=7)
        self.submit()
        self.refuse(1, 1, code="already-applied")
        self.assertEqual((self.reported.failed[1, 0].code, self.session.name), ("already-applied", "s"))

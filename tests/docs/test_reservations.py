"""No example vetoes a transaction because of a reservation that may still be released."""

import runpy

from twisted.trial.unittest import SynchronousTestCase

from tests.docs.pages import EXAMPLES, first_example
from txvbcast import Mode, Tx


class ReservationTests(SynchronousTestCase):
    def check(self, manager, payload):
        """Check a manager that has the capacity for ``payload`` exactly once."""
        first, second = (Tx(manager.name, payload, Mode.TWO_PHASE, flight, 0, 9) for flight in ("1.1.1", "2.1.1"))
        self.assertIs(manager.prepare(first), True)
        self.assertIs(manager.prepare(second).retry, True)
        manager.commit(first)
        self.assertIs(manager.prepare(second).retry, False)

    def test_counter(self):
        self.check(runpy.run_path(str(EXAMPLES / "counter.py"))["CounterManager"](100), b"+60")

    def test_counter_of_the_plugin_package(self):
        counter = runpy.run_path(str(EXAMPLES / "plugin_package/bounded_counter/manager.py"))["Counter"]("counter", 100)
        counter.restore(b"10", 1)
        self.check(counter, b"-10")

    def test_seats(self):
        seats = first_example("development/embedding.md")["Seats"]()
        seats.restore(b"1", 1)
        self.check(seats, b"row 7")

    def test_accounts(self):
        accounts = first_example("development/resource-managers.md")["Accounts"]("accounts", ":memory:")
        self.addCleanup(accounts.database.close)
        accounts.restore(b'[["ann", 10]]', 1)
        self.check(accounts, b"ann -10")

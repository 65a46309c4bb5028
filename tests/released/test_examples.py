"""The examples of earlier releases pass the tests of today's examples, on today's library."""

from __future__ import annotations

import os
import sys

from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT, child_timeouts
from tests.adapters import test_command_adapter, test_example_adapter
from tests.client import test_example_client
from tests.cluster import test_votes
from tests.docs import test_development
from tests.released.trees import (
    VERSION_0_1,
    VERSION_0_2,
    VERSION_0_3,
    VERSION_0_4,
    VERSION_0_5,
    VERSION_0_6,
    VERSION_0_7,
    VERSION_0_8,
    VERSION_0_9,
    VERSION_0_10,
    VERSION_0_11,
    tree_of,
)
from tests.tiers import extended, thorough


@extended
class Version01:
    """Makes a test of today's examples use those of a release."""

    commit = VERSION_0_1

    @property
    def examples(self):
        return tree_of(self.commit) / "examples"


class Version02(Version01):
    commit = VERSION_0_2


class Version03(Version01):
    """The examples that are not tested with this class are the same as in version 0.2."""

    commit = VERSION_0_3


class Version04(Version01):
    """The examples that are not tested with this class are the same as in version 0.3."""

    commit = VERSION_0_4


class Version05(Version01):
    """The examples that are not tested with this class are the same as in version 0.4."""

    commit = VERSION_0_5


class Version06(Version01):
    """The examples that are not tested with this class are the same as in version 0.5."""

    commit = VERSION_0_6


class Client01Tests(Version01, test_example_client.ExampleTests):
    """``client.py`` and ``client_twisted.py``."""


@thorough
class Client02Tests(Version02, test_example_client.ExampleTests):
    """``client.py`` and ``client_twisted.py``."""


class OwnLibrary01Tests(Client01Tests):
    """The same programs, with the client library of their own release."""

    @property
    def library(self):
        return tree_of(self.commit)


@thorough
class OwnLibrary02Tests(OwnLibrary01Tests):
    commit = VERSION_0_2


@thorough
class OwnLibrary03Tests(OwnLibrary01Tests):
    commit = VERSION_0_3


@thorough
class OwnLibrary04Tests(OwnLibrary01Tests):
    commit = VERSION_0_4


@thorough
class OwnLibrary05Tests(OwnLibrary01Tests):
    commit = VERSION_0_5


@thorough
class OwnLibrary06Tests(OwnLibrary01Tests):
    commit = VERSION_0_6


@thorough
class OwnLibrary07Tests(OwnLibrary01Tests):
    commit = VERSION_0_7


@thorough
class OwnLibrary08Tests(OwnLibrary01Tests):
    commit = VERSION_0_8


@thorough
class OwnLibrary09Tests(OwnLibrary01Tests):
    commit = VERSION_0_9


@thorough
class OwnLibrary010Tests(OwnLibrary01Tests):
    commit = VERSION_0_10


class OwnLibrary011Tests(OwnLibrary01Tests):
    commit = VERSION_0_11


class Counter01Tests(Version01, test_votes.CounterExampleTests):
    """``counter.py``."""


@thorough
class Counter02Tests(Version02, test_votes.CounterExampleTests):
    """``counter.py``."""


@thorough
class Counter03Tests(Version03, test_votes.CounterExampleTests):
    """``counter.py``."""


@thorough
class Counter04Tests(Version04, test_votes.CounterExampleTests):
    """``counter.py``, which today's example still equals."""


class UnitTest03Tests(Version03, SynchronousTestCase):
    def test_unit_tests_of_the_counter_pass(self):
        command = [sys.executable, "-m", "unittest", "test_counter"]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        done = child_timeouts.run(command, 300, cwd=self.examples, env=environment, text=True)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("Ran 3 tests", done.stderr)


class Adapter01Tests(Version01, test_example_adapter.ExampleTests):
    """``adapter.py``."""


@thorough
class Adapter02Tests(Version02, test_example_adapter.ExampleTests):
    """``adapter.py``."""


class Adapter05Tests(Version05, test_example_adapter.ExampleTests):
    """``adapter.py``."""


@thorough
class Adapter06Tests(Version06, test_example_adapter.ExampleTests):
    """``adapter.py``, which today's example still equals."""


class Balloon01Tests(Version01, test_command_adapter.ExampleTests):
    """``watch_balloon.py``."""


@thorough
class Balloon02Tests(Version02, test_command_adapter.ExampleTests):
    """``watch_balloon.py``."""


class Balloon05Tests(Version05, test_command_adapter.ExampleTests):
    """``watch_balloon.py``."""


class WebNode02Tests(Version02, test_development.WebNodeTests):
    """``web_node.tac``."""


@thorough
class WebNode04Tests(Version04, test_development.WebNodeTests):
    """``web_node.tac``, which today's example still equals."""

"""The publication of a node's session key."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.security.samples import node as node_certificate
from txvbcast.node.session_keys import SessionKeyPublisher
from txvbcast.security.users import Users


class PublicationTests(SynchronousTestCase):
    def test_login_waits_for_the_key_only_if_the_log_takes_transactions(self) -> None:
        """etcd's clients give up a login sooner than the publication times out."""
        view = SimpleNamespace(node_id=3, master=1, level_wait="node 2 is missing")
        node = SimpleNamespace(view=view, submit=lambda *arguments: Deferred())
        credentials = SimpleNamespace(chain=[node_certificate()])
        publisher = SessionKeyPublisher(node, Users(), lambda: credentials, lambda call: call())
        self.successResultOf(Deferred.fromCoroutine(publisher.publish()))
        view.level_wait = ""
        self.assertNoResult(Deferred.fromCoroutine(publisher.publish()))

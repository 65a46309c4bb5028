"""The base class of conformance cases, and the decorator that ties a case to its requirements."""

import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypedDict, Unpack
from unittest import SkipTest

from twisted.trial.unittest import SynchronousTestCase

from txvbcast.conformance.cluster import Cluster
from txvbcast.conformance.requirements import load_requirements
from txvbcast.conformance.results import Evidence
from txvbcast.conformance.startup import check_startup
from txvbcast.conformance.target import Target

#: The targets whose failure to start has been reported, so that the remaining cases are skipped.
_reported: set[Target] = set()


class ClusterOptions(TypedDict, total=False):
    """The keyword arguments of ``txvbcast.conformance.cluster.Cluster``."""

    size: int
    node_id: int
    tls: bool
    config: Mapping[str, object]


def skip_reason(requirement_ids: Iterable[str], profile: str) -> str:
    """Return why a case with these requirements does not apply to a node, or an empty string if it does."""
    for requirement in map(load_requirements().__getitem__, requirement_ids):
        if requirement.profile not in ("all", profile):
            return f"{requirement.id} applies only to the full profile"
    return ""


def checks[C: ConformanceCase](*requirement_ids: str) -> Callable[[Callable[[C], None]], Callable[[C], None]]:
    """Declare the requirements that a case checks.

    The case is skipped unless all of them apply to the node's profile. If it fails, the message includes their text and
    the decoded exchange.
    """

    def decorate(method: Callable[[C], None]) -> Callable[[C], None]:
        @functools.wraps(method)
        def run(case: C) -> None:
            if reason := skip_reason(requirement_ids, case.target.profile):
                raise SkipTest(reason)
            try:
                method(case)
            except SkipTest:
                raise
            except Exception as error:  # noqa: BLE001 (it is reported with its traceback)
                case.evidence = Evidence.collect(error, case.cluster)
                raise case.failureException(case.evidence.explain(requirement_ids)) from None

        marked: Any = run
        marked.requirement_ids = requirement_ids
        return run

    return decorate


class ConformanceCase(SynchronousTestCase):
    """A group of conformance cases. Each case begins with one of the ``start_*`` methods.

    :ivar is_startup_checked: whether the runner has already checked that the node starts. Under trial, the case does.
    :ivar cluster: the cluster that the case started last, or None.
    :ivar evidence: why the case failed, or None.
    """

    is_startup_checked = False
    cluster: Cluster | None = None
    evidence: Evidence | None = None

    def setUp(self) -> None:
        self.target = Target.from_environment()
        if self.is_startup_checked or not isinstance(found := check_startup(self.target), Evidence):
            return
        if self.target in _reported:
            raise SkipTest("the node under test does not start")
        _reported.add(self.target)
        self.fail(f"cannot test {self.target.name}: {found.explain(())}")

    def start_node(self, **options: Unpack[ClusterOptions]) -> Cluster:
        """Start a node with an empty log, by default as member 3 of 3. No simulated member establishes a link yet."""
        if self.cluster is not None:
            self.cluster.close()
        self.cluster = cluster = Cluster(self.target, **options)
        self.addCleanup(cluster.close)
        cluster.start()
        return cluster

    def start_follower(self, **options: Unpack[ClusterOptions]) -> Cluster:
        """Start a cluster in which the node is a normal follower of ``cluster.master``, by default member 3 of 3.

        The log has two committed entries, and all inboxes are empty.
        """
        cluster = self.start_node(**options)
        cluster.connect()
        cluster.bootstrap()
        cluster.clear()
        return cluster

    def start_master(self, **options: Unpack[ClusterOptions]) -> Cluster:
        """Start a cluster in which the node is the master of ``cluster.followers``, by default as member 1 of 3.

        The node becomes master by a handover. The log has two committed entries, and all inboxes are empty.
        """
        if self.target.profile != "full":
            raise SkipTest("a follower never becomes master")
        options.setdefault("node_id", 1)
        cluster = self.start_follower(**options)
        cluster.master.hand_over()
        cluster.wait_master()
        cluster.clear()
        return cluster

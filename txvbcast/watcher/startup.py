"""Check the watcher's set-up against the cluster and the platform, so that a mistake shows before the first pause."""

import ssl
from collections.abc import Callable, Collection
from typing import Any, Final

from twisted.internet.defer import Deferred, FirstError, gatherResults

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.node.absence.deferrable_changes import cancel
from txvbcast.watcher.cluster import TIMEOUT_S, WatchedCluster, is_rejection

#: The start waits this long for the cluster, because a host's guests may be waiting for it. It exceeds the time in
#: which a poll of a dead node fails, so that the other nodes' rejection still fails the start.
START_WAIT_S: Final = TIMEOUT_S + 0.5


async def check_setup(
    cluster: WatchedCluster, members: Collection[str], platform_check: Deferred[None], on_started: Callable[[], None]
) -> None:
    """Wait until a node responds, and check that the watcher may announce for ``members``.

    There is no time limit, because the watcher may start before the guests that run the nodes.

    :param platform_check: fails with :class:`CommandError` if the platform's set-up is wrong. It needs a time limit of
        its own, because a rejection can take longer than :data:`START_WAIT_S`.
    :param on_started: called when the platform's check has passed, and the cluster's has passed, has found no reachable
        node or has taken :data:`START_WAIT_S`. It is not called after a failure.
    :raises CommandError: if the set-up is wrong.
    """
    cluster_wait: Deferred[None] = Deferred()
    timer = cluster.clock.callLater(START_WAIT_S, cluster_wait.callback, None)

    async def check_cluster() -> bool:
        is_checked = await _check_if_reachable(cluster, members)
        if timer.active():
            timer.cancel()
            cluster_wait.callback(None)
        return is_checked

    async def report_start() -> None:
        await platform_check
        await cluster_wait
        on_started()

    cluster.poll()
    checks: list[Deferred[Any]] = [Deferred.fromCoroutine(check_cluster()), Deferred.fromCoroutine(report_start())]
    try:
        is_checked, _ = await gatherResults(checks, consumeErrors=True)
    except FirstError as error:
        cancel(timer)
        for check in checks:
            check.cancel()
        error.subFailure.raiseException()
    if not is_checked:
        await _until(cluster, lambda: bool(cluster.members()) or _rejection(cluster) is not None)
        await _check_if_reachable(cluster, members)


async def _check_if_reachable(cluster: WatchedCluster, members: Collection[str]) -> bool:
    """Check the credentials and the members. Return False if no node responds."""
    await _until(cluster, lambda: bool(cluster.members()) or _are_all_polled(cluster))
    if not cluster.members():
        if error := _rejection(cluster):
            raise error
        return False
    ids = _known_ids(cluster, members)
    await _until(cluster, lambda: _are_all_polled(cluster) or all(cluster.announcers(each) for each in ids))
    for node_id in ids:
        await _check_permission(cluster, node_id)
    return True


def _known_ids(cluster: WatchedCluster, members: Collection[str]) -> list[int]:
    """Return the IDs of those ``members`` that the cluster has. The sinks log the others, and wait for them."""
    ids: list[int] = []
    for member in filter(None, map(cluster.member, members)):
        if member["node_id"] in ids:
            raise CommandError("bad-request", f"member {member['name']} is listed twice; it runs in only one guest")
        ids.append(member["node_id"])
    if not ids:
        given, known = " or ".join(map(repr, members)), ", ".join(each["name"] for each in cluster.members())
        raise CommandError("bad-request", f"no member is named {given}; the members are: {known}")
    return ids


async def _check_permission(cluster: WatchedCluster, member: int) -> None:
    """Make a dry run. If only the member's own node responds, the first announcement reports a lack of permission."""
    for node in cluster.announcers(member)[:1]:
        try:
            await cluster.send(node, "POST", "/v1/inactive", {}, {"kind": "suspend", "member": member, "dry_run": True})
        except CommandError as error:
            if is_rejection(error):
                raise error.with_detail(f"the cluster rejected the watcher: {error.message}") from error


def _are_all_polled(cluster: WatchedCluster) -> bool:
    return all(each.status or each.error for each in cluster.endpoints)


def _rejection(cluster: WatchedCluster) -> CommandError | None:
    """Return why the credentials do not work, once all nodes are polled. One that is behind may not know a token."""
    if not _are_all_polled(cluster):
        return None
    for error in filter(None, (each.error for each in cluster.endpoints)):
        if is_rejection(error):
            return error.with_detail(f"the cluster rejected the watcher: {error.message}; check $VBCAST_TOKEN and --ca")
        if isinstance(error.__cause__, ssl.SSLCertVerificationError):
            return error
    return None


def _until(cluster: WatchedCluster, condition: Callable[[], bool]) -> Deferred[None]:
    """Return a Deferred that fires as soon as ``condition`` holds, now or after a poll."""
    met: Deferred[None] = Deferred()

    def check() -> None:
        if not met.called and condition():
            met.callback(None)

    cluster.subscribe(check)
    check()
    return met

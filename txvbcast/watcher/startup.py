"""Check the watcher's arguments against the cluster, so that a mistake shows before the first pause."""

from __future__ import annotations

from collections.abc import Callable, Collection

from twisted.internet.defer import Deferred

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.watcher.cluster import WatchedCluster, is_rejection


async def check_cluster(cluster: WatchedCluster, members: Collection[str]) -> None:
    """Wait until a node responds, and check that the watcher may announce for ``members``.

    There is no time limit, because the watcher may start before the guests that run the nodes.

    :raises CommandError: if the cluster rejects the credentials, or a member is unknown or listed twice.
    """
    cluster.poll()
    await _until(cluster, lambda: bool(cluster.members()) or _rejection(cluster) is not None)
    if not cluster.members() and (error := _rejection(cluster)):
        raise error.with_detail(f"the cluster rejected the watcher: {error.message}; check $VBCAST_TOKEN and --ca")
    ids: list[int] = []
    for name in members:
        member = cluster.member(name)
        if member is None:
            known = ", ".join(each["name"] for each in cluster.members())
            raise CommandError("bad-request", f"no member is named {name!r}; the members are: {known}")
        if member["node_id"] in ids:
            raise CommandError("bad-request", f"member {member['name']} is listed twice; it runs in only one guest")
        ids.append(member["node_id"])
    await _until(cluster, lambda: _are_all_polled(cluster) or all(cluster.announcers(each) for each in ids))
    for node_id in ids:
        await _check_permission(cluster, node_id)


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
    """Return a node's rejection, once all have been polled. One that is behind may not know a new token yet."""
    errors = (each.error for each in cluster.endpoints if each.error and is_rejection(each.error))
    return next(errors, None) if _are_all_polled(cluster) else None


async def _until(cluster: WatchedCluster, condition: Callable[[], bool]) -> None:
    while not condition():
        await _next_poll(cluster)


def _next_poll(cluster: WatchedCluster) -> Deferred[None]:
    polled: Deferred[None] = Deferred()

    def on_polled() -> None:
        cluster.on_polled = lambda: None
        polled.callback(None)

    cluster.on_polled = on_polled
    return polled

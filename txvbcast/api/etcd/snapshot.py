"""etcd's Maintenance.Snapshot method: ``etcdctl snapshot save`` receives an etcd database with the store's data."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from txvbcast.api.etcd import rpcs
from txvbcast.api.etcd.backend import TOO_MANY, Backend
from txvbcast.api.etcd.dbfile.accounts import role_records, user_records
from txvbcast.api.etcd.dbfile.withdrawn import Withdrawn
from txvbcast.api.etcd.dbfile.writer import Contents, encode
from txvbcast.api.etcd.method import EtcdMethod
from txvbcast.api.etcd.proto.messages import ResponseHeader, SnapshotRequest, SnapshotResponse
from txvbcast.api.grpc.calls import CallStatus, CallStream, Code
from txvbcast.errors import SubmissionError
from txvbcast.security.access import Action, Trust
from txvbcast.security.passwords import is_bcrypt
from txvbcast.security.permissions import ADMIN, ROOT
from txvbcast.security.users import User

log = Logger()

#: The number of snapshots that a node sends at a time. Each keeps the values that are overwritten meanwhile in memory.
TRANSFERS_MAX: Final = 4
#: How long a snapshot waits for a quorum to confirm that the node is up to date.
QUORUM_S: Final = 3.0
#: A transfer is cancelled if the client reads nothing for this long.
STALL_S: Final = 60.0

STALLED: Final = CallStatus(Code.DEADLINE_EXCEEDED, "etcdserver: the client stopped reading the snapshot")
FAILED: Final = CallStatus(Code.INTERNAL, "etcdserver: cannot encode the snapshot; see the node's log")
_NO_QUORUM: Final = (
    "no quorum has confirmed that this node has every acknowledged write, so a snapshot may be stale; "
    "use another node, or try again later"
)
_RESCUE: Final = "to rescue this node's data nevertheless, use 'vbcast backup --force' with a new file"
_NO_PASSWORD: Final = (
    "the snapshot has no administrator's password, so an etcd restored from it would have authentication disabled"
)


class SnapshotService:
    """etcd's Maintenance.Snapshot method on one node.

    :ivar transfers: the snapshots that are being sent.
    """

    def __init__(self, node: Backend, clock: IReactorTime) -> None:
        self.node = node
        self.clock = clock
        self.transfers: set[Snapshot] = set()

    def methods(self) -> Sequence[EtcdMethod]:
        """Return the service's only gRPC method."""
        return (rpcs.SNAPSHOT.bind(lambda stream: Snapshot(self, stream)),)


class Snapshot:
    """The server side of one etcd snapshot transfer."""

    def __init__(self, service: SnapshotService, stream: CallStream) -> None:
        self._service = service
        self._stream = stream
        self._chunks: Iterator[tuple[bytes, int] | None] | None = None
        self._header: ResponseHeader | None = None
        self._timer: IDelayedCall | None = None

    def received(self, message: SnapshotRequest) -> None:
        """Start the transfer when the client's request arrives.

        :raises CallError: if too many transfers are in progress.
        """
        transfers = self._service.transfers
        if self in transfers:
            return
        if len(transfers) >= TRANSFERS_MAX:
            raise TOO_MANY.error()
        transfers.add(self)
        Deferred.fromCoroutine(self._begin())

    async def _begin(self) -> None:
        node, caller = self._service.node, self._stream.caller
        try:
            await node.driver.read_barrier(QUORUM_S)
        except SubmissionError:
            self._refuse(f"{_NO_QUORUM}; {_RESCUE}")
            return
        if doubt := node.doubt():
            self._refuse(f"{doubt}; {_RESCUE}")
            return
        reader = await node.kv.reader(is_range=True)
        if self not in self._service.transfers:
            return
        omitted = "passwords, tokens, the role 'operate', the key history and other resource managers"
        users: dict[str, User] = {}
        has_passwords = False
        if node.users is not None and node.access.may(caller.auth, Action.ADMIN):
            users = node.users.users.users.copy()
            has_passwords = node.settings.has_policy and caller.auth.trust is not Trust.OPEN
            roles = role_records(node.users.users.roles.copy())
            omitted = f"non-bcrypt {omitted}" if has_passwords else omitted
        else:
            roles = iter(())
            omitted = f"users and roles (the caller is not an administrator), {omitted}"
        offer, settings = node.offer(), node.settings
        has_auth = bool(settings.authentication if settings.has_policy else offer.kept_access and offer.had_auth)
        if has_auth and not self._check_administrators(users if has_passwords else {}):
            return
        log.info(
            "sending an etcd snapshot of revision {revision} to {client}; it omits {omitted}; "
            "use 'vbcast backup' for a complete backup",
            revision=reader.revision, client=caller.peer, omitted=omitted,
        )  # fmt: skip
        self._header = node.header(reader.revision)
        rows = iter(reader.range(b"", None))  # the listing closes once the iterator is exhausted
        if has_auth and ADMIN in users and not is_bcrypt(users[ADMIN].password):
            del users[ADMIN]  # etcd would make root of any client whose certificate has this common name
        accounts = user_records(users, has_passwords), roles
        # The file lacks the policy. A restore uses etcd's old addresses, which must keep the authentication they had.
        leases, had_auth = reader.lease_ttls(), offer.had_auth or offer.authentication
        contents = Contents(reader.revision, rows, leases, *accounts, had_auth, offer.kept_access, has_auth)
        self._chunks = encode(attrs.evolve(contents, withdrawn=self._withdrawn()))
        self.ready()

    def _withdrawn(self) -> Withdrawn:
        """Copy what the cluster has withdrawn. Only an administrator gets the notes on revoked keys."""
        node = self._service.node
        members = node.driver.view.dispatched_table
        highest_id = max((node.node_id, *members.removed, *(each.node_id for each in members.members)))
        if node.users is None:
            return Withdrawn({}, {}, members.removed, highest_id)
        table, is_admin = node.users.users.withdrawals, node.access.may(self._stream.caller.auth, Action.ADMIN)
        revoked = table.revoked.copy() if is_admin else dict.fromkeys(table.revoked, "")
        return Withdrawn(revoked, table.removals.copy(), members.removed, highest_id)

    def _refuse(self, reason: str) -> None:
        """End the call with a status after which etcdctl gives up. It would retry after UNAVAILABLE without a limit."""
        log.warn("refused an etcd snapshot for {client}: {reason}", client=self._stream.caller.peer, reason=reason)
        self._stream.end(CallStatus(Code.FAILED_PRECONDITION, f"etcdserver: {reason}"))

    def _check_administrators(self, users: Mapping[str, User]) -> bool:
        """Return whether a snapshot with these users' passwords can enable authentication, and refuse it otherwise.

        Without an administrator's password, nobody could manage the restored etcd.
        """
        client = self._stream.caller.peer
        if not any(ADMIN in user.roles and is_bcrypt(user.password) for user in users.values()):
            remedy = "log in as an administrator, on a node with etcd.authentication"
            self._refuse(f"{_NO_PASSWORD}; " + ("set one with 'etcdctl user passwd'" if users else remedy))
            return False
        if ADMIN not in users.get(ROOT, User()).roles:
            log.warn(
                "the etcd snapshot for {client} has no user root with the role root, which etcd needs to expire "
                "leases; add that user",
                client=client,
            )
        return True

    def ready(self) -> None:
        """Do the next step of the transfer, and schedule the one after it unless the client has to read first."""
        if self._chunks is None:
            return
        self._cancel_timer()
        if self._stream.is_full:
            self._timer = self._service.clock.callLater(STALL_S, self._stream.end, STALLED)
            return
        self._timer = self._service.clock.callLater(0.0, self.ready)
        try:
            chunk = next(self._chunks)
        except StopIteration:
            self._stream.end()
        except Exception:  # noqa: BLE001 - the next step would end the truncated snapshot with status OK
            log.failure("unexpected error while encoding an etcd snapshot")
            self._stream.end(FAILED)
        else:
            if chunk is not None:
                self._stream.send(SnapshotResponse(header=self._header, blob=chunk[0], remaining_bytes=chunk[1]))

    def half_closed(self) -> None:
        """Keep the stream open after the client has finished sending, because it still reads responses."""

    def lost(self) -> None:
        """Stop the transfer."""
        self._service.transfers.discard(self)
        self._chunks = None
        self._cancel_timer()

    def _cancel_timer(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

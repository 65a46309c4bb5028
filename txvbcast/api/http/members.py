"""The HTTP handlers for membership, under ``/v1/members`` and ``/v1/master``."""

from typing import Annotated, Any, Final, Literal

import msgspec
from twisted.web.server import Request

from txvbcast.api.http.parsing import MasterBody, read_body, read_query
from txvbcast.api.http.problems import Problem, bad_field
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import body_of, respond
from txvbcast.config import Address
from txvbcast.config.addresses import is_wildcard, parse_address
from txvbcast.config.names import check_name, short_repr
from txvbcast.errors import Unsafe
from txvbcast.node import returning_hosts
from txvbcast.node.interfaces import AdminNode
from txvbcast.security.requirements import ADMIN, ANY, OPERATE
from txvbcast.wire.limits import NODE_ID_MAX
from txvbcast.wire.messages import ChangeMember, MemberChange, Role
from txvbcast.wire.status import NodeStatus

MemberId = Annotated[int, msgspec.Meta(ge=1, le=NODE_ID_MAX)]


class MemberBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/members``."""

    node_id: MemberId
    peer: str
    name: str = ""
    role: Role = Role.MEMBER


class AddressBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``PATCH /v1/members/ID``."""

    peer: str


class ReplaceBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/members/ID/replace``."""

    revision_jump: Literal["small", "large"] | None = None


class NoBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of a request that takes no fields."""


class MemberRequests:
    """The handlers that list and change the members, and hand over mastership."""

    def __init__(self, node: AdminNode) -> None:
        self._node = node

    @route("GET", "/v1/members", ANY)
    def list_all(self, request: Request) -> bytes:
        """List the members, with the settings that a joining node needs."""
        read_query(request.uri)
        document, table = listed(self._node.status()), self._node.view.table
        if table.former:
            awaited = returning_hosts.awaited(table)
            document["awaited"] = [{"node_id": each.node_id, "name": each.name, "peer": each.peer} for each in awaited]
            document["reserved"] = [each.node_id for each in returning_hosts.reserved(table)]
        return respond(request, document)

    @route("POST", "/v1/members", ADMIN)
    async def add(self, request: Request) -> bytes:
        """Add a member."""
        read_query(request.uri)
        return await self._change_member(request, addition(read_body(body_of(request), MemberBody)))

    @route("PATCH", "/v1/members/<int:member>", ADMIN)
    async def set_address(self, request: Request, member: int) -> bytes:
        """Change a member's peer address."""
        read_query(request.uri)
        return await self._change_member(request, relocation(member, read_body(body_of(request), AddressBody)))

    @route("DELETE", "/v1/members/<int:member>", ADMIN)
    async def remove(self, request: Request, member: int) -> bytes:
        """Remove a member permanently."""
        read_query(request.uri)
        return await self._change_member(request, ChangeMember(MemberChange.REMOVE, member))

    @route("POST", "/v1/members/<int:member>/promote", ADMIN)
    async def promote(self, request: Request, member: int) -> bytes:
        """Promote a learner to a voter."""
        read_query(request.uri)
        read_body(body_of(request) or b"{}", NoBody)
        return await self._change_member(request, ChangeMember(MemberChange.PROMOTE, member))

    @route("POST", "/v1/members/<int:member>/replace", ADMIN)
    async def replace_disk(self, request: Request, member: int) -> bytes:
        """Declare a member's disk lost, so that the member can rejoin with a new one."""
        read_query(request.uri)
        rule = read_body(body_of(request) or b"{}", ReplaceBody).revision_jump
        try:
            await self._node.replace_member(member, None if rule is None else rule == "small")
        except Unsafe as error:
            raise Problem("aborted", str(error)) from error
        except ValueError as error:
            raise Problem("not-found", str(error), {"member": member}) from error
        status = self._node.status()
        return respond(
            request, {"member": member, "master": status["master"], "hindrance": status["quorum"]["hindrance"]}
        )

    @route("POST", "/v1/master", OPERATE)
    async def move_master(self, request: Request) -> bytes:
        """Hand mastership over to another node."""
        read_query(request.uri)
        to = read_body(body_of(request), MasterBody).to
        if not 1 <= to <= NODE_ID_MAX:
            raise bad_field("to", f"expected a node id from 1 to {NODE_ID_MAX}, got {to}")
        try:
            await self._node.move_master(to)
        except Unsafe as error:
            raise Problem("aborted", str(error)) from error
        except ValueError as error:
            raise bad_field("to", str(error)) from error
        return respond(request, {"master": to})

    async def _change_member(self, request: Request, change: ChangeMember) -> bytes:
        if not 1 <= change.member <= NODE_ID_MAX:
            raise bad_field("node_id", f"expected a node id from 1 to {NODE_ID_MAX}, got {change.member}")
        try:
            await self._node.change_member(change)
        except Unsafe as error:
            raise Problem("aborted", str(error), {"node_id": change.member}) from error
        return respond(request, listed(self._node.status()))


def addition(body: MemberBody) -> ChangeMember:
    """Return the membership change that adds a member.

    :raises Problem: if the name or the address is invalid.
    """
    name = body.name or f"node{body.node_id}"
    try:
        check_name(name)
    except ValueError as error:
        raise bad_field("name", str(error)) from error
    return ChangeMember(MemberChange.ADD, body.node_id, name, str(reachable_address(body.peer, "peer")), body.role)


def relocation(member: int, body: AddressBody) -> ChangeMember:
    """Return the membership change that sets a member's address.

    :raises Problem: if the address is invalid.
    """
    return ChangeMember(MemberChange.SET_ADDRESS, member, peer=str(reachable_address(body.peer, "peer")))


def reachable_address(text: str, field: str) -> Address:
    """Parse an address at which other machines reach a node.

    :raises Problem: if the address is invalid or a wildcard.
    """
    try:
        address = parse_address(text)
    except ValueError as error:
        raise bad_field(field, str(error)) from error
    if is_wildcard(address.host):
        raise bad_field(field, f"other members cannot connect to {text}; use the machine's own address")
    return address


def listed(status: NodeStatus) -> dict[str, Any]:
    """Extract the member list and the settings for joining the cluster from a node's status."""
    facts: Final = ("node_id", "name", "peer", "role", "has_joined", "client", "http", "etcd", "version", "lag")
    members = [{name: member[name] for name in facts} for member in status["members"]]
    settings: Final = ("generation", "removed", "level", "heartbeat_interval_ms", "heartbeat_timeout_ms")
    identity = {"cluster": status["cluster"], "cluster_id": status["cluster_id"]}
    recovered = {"recovered": True} if status["recovered"] else {}
    return {**identity, **recovered, "members": members, **{name: status[name] for name in settings}}


def member_id(node: AdminNode, given: int | str, field: str) -> int:
    """Return the ID that a request gives as a number, as digits or as a member's name.

    :raises Problem: if no member has that name.
    """
    if isinstance(given, int):
        return given
    if given.isascii() and given.isdecimal() and len(given) <= len(str(NODE_ID_MAX)):
        return int(given)
    names = {member.name: member.id for member in node.view.members}
    if given not in names:
        raise bad_field(field, f"no member is named {short_repr(given)}; the members are: {', '.join(names)}")
    return names[given]

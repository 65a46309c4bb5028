"""The gRPC method definitions of etcd's API.

A service binds a handler to a definition: ``unary("/etcdserverpb.KV/Range", self.range)``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import attrs

from txvbcast.api.etcd.proto import messages
from txvbcast.api.grpc.calls import Method, StreamHandler, UnaryHandler
from txvbcast.security.requirements import (
    ADMIN,
    ALARM,
    ANY,
    KEEP,
    KEYS,
    NOTHING,
    OPERATE,
    OWN,
    READ_ALL,
    READ_KEYS,
    WRITE_ALL,
    WRITE_KEYS,
    WRITE_SOME,
)

#: The required permissions, by the names used in the tables below.
_REQUIREMENTS: Final = {
    "nothing": NOTHING,
    "any": ANY,
    "own": OWN,
    "read": READ_KEYS,
    "write": WRITE_KEYS,
    "keys": KEYS,
    "keep": KEEP,
    "read-all": READ_ALL,
    "write-some": WRITE_SOME,
    "write-all": WRITE_ALL,
    "alarm": ALARM,
    "operate": OPERATE,
    "admin": ADMIN,
}

#: One line per method, by service: name, required permission, request type, response type and JSON gateway path. A
#: ``*`` marks a stream of messages.
_SERVICES: Final = {
    "etcdserverpb.KV": """
Range read RangeRequest RangeResponse /v3/kv/range
Put write PutRequest PutResponse /v3/kv/put
DeleteRange write DeleteRangeRequest DeleteRangeResponse /v3/kv/deleterange
Txn keys TxnRequest TxnResponse /v3/kv/txn
Compact write-all CompactionRequest CompactionResponse /v3/kv/compaction
""",
    "etcdserverpb.Watch": """
Watch read *WatchRequest *WatchResponse /v3/watch
""",
    "etcdserverpb.Lease": """
LeaseGrant write-some LeaseGrantRequest LeaseGrantResponse /v3/lease/grant
LeaseRevoke write LeaseRevokeRequest LeaseRevokeResponse /v3/lease/revoke
LeaseKeepAlive keep *LeaseKeepAliveRequest *LeaseKeepAliveResponse /v3/lease/keepalive
LeaseTimeToLive read LeaseTimeToLiveRequest LeaseTimeToLiveResponse /v3/lease/timetolive
LeaseLeases any LeaseLeasesRequest LeaseLeasesResponse /v3/lease/leases
""",
    "etcdserverpb.Cluster": """
MemberAdd admin MemberAddRequest MemberAddResponse /v3/cluster/member/add
MemberRemove admin MemberRemoveRequest MemberRemoveResponse /v3/cluster/member/remove
MemberUpdate admin MemberUpdateRequest MemberUpdateResponse /v3/cluster/member/update
MemberList any MemberListRequest MemberListResponse /v3/cluster/member/list
MemberPromote admin MemberPromoteRequest MemberPromoteResponse /v3/cluster/member/promote
""",
    "etcdserverpb.Maintenance": """
Alarm alarm AlarmRequest AlarmResponse /v3/maintenance/alarm
Status any StatusRequest StatusResponse /v3/maintenance/status
Defragment operate DefragmentRequest DefragmentResponse /v3/maintenance/defragment
Hash read-all HashRequest HashResponse /v3/maintenance/hash
HashKV read-all HashKVRequest HashKVResponse /v3/maintenance/hashkv
Snapshot read-all SnapshotRequest *SnapshotResponse /v3/maintenance/snapshot
MoveLeader operate MoveLeaderRequest MoveLeaderResponse /v3/maintenance/transfer-leadership
Downgrade operate DowngradeRequest DowngradeResponse /v3/maintenance/downgrade
""",
    "etcdserverpb.Auth": """
AuthEnable admin AuthEnableRequest AuthEnableResponse /v3/auth/enable
AuthDisable admin AuthDisableRequest AuthDisableResponse /v3/auth/disable
AuthStatus nothing AuthStatusRequest AuthStatusResponse /v3/auth/status
Authenticate nothing AuthenticateRequest AuthenticateResponse /v3/auth/authenticate
UserAdd admin AuthUserAddRequest AuthUserAddResponse /v3/auth/user/add
UserGet own AuthUserGetRequest AuthUserGetResponse /v3/auth/user/get
UserList admin AuthUserListRequest AuthUserListResponse /v3/auth/user/list
UserDelete admin AuthUserDeleteRequest AuthUserDeleteResponse /v3/auth/user/delete
UserChangePassword admin AuthUserChangePasswordRequest AuthUserChangePasswordResponse /v3/auth/user/changepw
UserGrantRole admin AuthUserGrantRoleRequest AuthUserGrantRoleResponse /v3/auth/user/grant
UserRevokeRole admin AuthUserRevokeRoleRequest AuthUserRevokeRoleResponse /v3/auth/user/revoke
RoleAdd admin AuthRoleAddRequest AuthRoleAddResponse /v3/auth/role/add
RoleGet own AuthRoleGetRequest AuthRoleGetResponse /v3/auth/role/get
RoleList admin AuthRoleListRequest AuthRoleListResponse /v3/auth/role/list
RoleDelete admin AuthRoleDeleteRequest AuthRoleDeleteResponse /v3/auth/role/delete
RoleGrantPermission admin AuthRoleGrantPermissionRequest AuthRoleGrantPermissionResponse /v3/auth/role/grant
RoleRevokePermission admin AuthRoleRevokePermissionRequest AuthRoleRevokePermissionResponse /v3/auth/role/revoke
""",
    "v3lockpb.Lock": """
Lock write LockRequest LockResponse /v3/lock/lock
Unlock write UnlockRequest UnlockResponse /v3/lock/unlock
""",
    "v3electionpb.Election": """
Campaign write CampaignRequest CampaignResponse /v3/election/campaign
Proclaim write ProclaimRequest ProclaimResponse /v3/election/proclaim
Leader read LeaderRequest LeaderResponse /v3/election/leader
Observe read LeaderRequest *LeaderResponse /v3/election/observe
Resign write ResignRequest ResignResponse /v3/election/resign
""",
    "grpc.health.v1.Health": """
Check nothing HealthCheckRequest HealthCheckResponse
Watch nothing HealthCheckRequest *HealthCheckResponse
""",
}


def _parsed() -> Iterator[tuple[bool, Method]]:
    """Yield ``(is_streaming, method)`` for each line of the tables."""
    for service, table in _SERVICES.items():
        for name, requirement, request, response, *json_path in map(str.split, table.strip().splitlines()):
            yield (
                "*" in request + response,
                Method(
                    path=f"/{service}/{name}",
                    request=getattr(messages, request.lstrip("*")),
                    response=getattr(messages, response.lstrip("*")),
                    json_path="".join(json_path),
                    requirement=_REQUIREMENTS[requirement],
                ),
            )


_CALLS: Final = tuple(_parsed())

#: The unary methods, by path, without handlers.
UNARY: Final = {method.path: method for is_stream, method in _CALLS if not is_stream}

#: The streaming methods, by path, without handlers.
STREAMING: Final = {method.path: method for is_stream, method in _CALLS if is_stream}


def unary(path: str, call: UnaryHandler) -> Method:
    """Return the unary method at ``path``, with ``call`` as its handler."""
    return attrs.evolve(UNARY[path], call=call)


def streaming(path: str, open: StreamHandler) -> Method:
    """Return the streaming method at ``path``, with ``open`` as its handler."""
    return attrs.evolve(STREAMING[path], open=open)

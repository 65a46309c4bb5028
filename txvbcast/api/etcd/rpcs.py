"""The gRPC methods of etcd's API, each with its messages, its JSON gateway path and its permission check.

A service binds a handler to a definition: ``rpcs.RANGE.bind(self.range)``.
"""

from typing import Final

from txvbcast.api.etcd import permissions, validation
from txvbcast.api.etcd.method import StreamingMethod, UnaryMethod, streaming, unary
from txvbcast.api.etcd.proto import messages as pb
from txvbcast.security import requirements as needs

# --- KV ---

RANGE: Final = unary(
    "/etcdserverpb.KV/Range",
    pb.RangeRequest,
    pb.RangeResponse,
    "/v3/kv/range",
    needs.READ_KEYS,
    check=permissions.may_read,
    validate=validation.check_range,
)
RANGE_STREAM: Final = unary(  # its response is streamed, but it has the checks and limits of a unary method
    "/etcdserverpb.KV/RangeStream",
    pb.RangeRequest,
    pb.RangeStreamResponse,
    "",
    needs.READ_KEYS,
    check=permissions.may_read,
    validate=validation.check_range_stream,
)
PUT: Final = unary(
    "/etcdserverpb.KV/Put",
    pb.PutRequest,
    pb.PutResponse,
    "/v3/kv/put",
    needs.WRITE_KEYS,
    check=permissions.may_put,
    validate=validation.put_command,
)
DELETE_RANGE: Final = unary(
    "/etcdserverpb.KV/DeleteRange",
    pb.DeleteRangeRequest,
    pb.DeleteRangeResponse,
    "/v3/kv/deleterange",
    needs.WRITE_KEYS,
    check=permissions.may_delete,
    validate=validation.delete_command,
)
TXN: Final = unary(
    "/etcdserverpb.KV/Txn",
    pb.TxnRequest,
    pb.TxnResponse,
    "/v3/kv/txn",
    needs.KEYS,
    check=permissions.may_transact,
    validate=validation.ParsedTxn,
)
COMPACT: Final = unary(
    "/etcdserverpb.KV/Compact",
    pb.CompactionRequest,
    pb.CompactionResponse,
    "/v3/kv/compaction",
    needs.WRITE_ALL,
    check=None,
)

# --- Watch ---

WATCH: Final = streaming(
    "/etcdserverpb.Watch/Watch",
    pb.WatchRequest,
    pb.WatchResponse,
    "/v3/watch",
    needs.READ_KEYS,
    is_checked_by_service=True,
)

# --- Lease ---

LEASE_GRANT: Final = unary(
    "/etcdserverpb.Lease/LeaseGrant",
    pb.LeaseGrantRequest,
    pb.LeaseGrantResponse,
    "/v3/lease/grant",
    needs.WRITE_SOME,
    check=None,
)
LEASE_REVOKE: Final = unary(
    "/etcdserverpb.Lease/LeaseRevoke",
    pb.LeaseRevokeRequest,
    pb.LeaseRevokeResponse,
    "/v3/lease/revoke",
    needs.WRITE_KEYS,
    check=permissions.may_revoke,
)
LEASE_KEEP_ALIVE: Final = streaming(
    "/etcdserverpb.Lease/LeaseKeepAlive",
    pb.LeaseKeepAliveRequest,
    pb.LeaseKeepAliveResponse,
    "/v3/lease/keepalive",
    needs.KEEP,
    is_checked_by_service=False,
)
LEASE_TIME_TO_LIVE: Final = unary(
    "/etcdserverpb.Lease/LeaseTimeToLive",
    pb.LeaseTimeToLiveRequest,
    pb.LeaseTimeToLiveResponse,
    "/v3/lease/timetolive",
    needs.READ_KEYS,
    check=permissions.may_look_up_lease,
)
LEASE_LEASES: Final = unary(
    "/etcdserverpb.Lease/LeaseLeases",
    pb.LeaseLeasesRequest,
    pb.LeaseLeasesResponse,
    "/v3/lease/leases",
    needs.ANY,
    check=None,
)

# --- Cluster ---

MEMBER_ADD: Final = unary(
    "/etcdserverpb.Cluster/MemberAdd",
    pb.MemberAddRequest,
    pb.MemberAddResponse,
    "/v3/cluster/member/add",
    needs.ADMIN,
    check=None,
)
MEMBER_REMOVE: Final = unary(
    "/etcdserverpb.Cluster/MemberRemove",
    pb.MemberRemoveRequest,
    pb.MemberRemoveResponse,
    "/v3/cluster/member/remove",
    needs.ADMIN,
    check=None,
)
MEMBER_UPDATE: Final = unary(
    "/etcdserverpb.Cluster/MemberUpdate",
    pb.MemberUpdateRequest,
    pb.MemberUpdateResponse,
    "/v3/cluster/member/update",
    needs.ADMIN,
    check=None,
)
MEMBER_LIST: Final = unary(
    "/etcdserverpb.Cluster/MemberList",
    pb.MemberListRequest,
    pb.MemberListResponse,
    "/v3/cluster/member/list",
    needs.ANY,
    check=None,
)
MEMBER_PROMOTE: Final = unary(
    "/etcdserverpb.Cluster/MemberPromote",
    pb.MemberPromoteRequest,
    pb.MemberPromoteResponse,
    "/v3/cluster/member/promote",
    needs.ADMIN,
    check=None,
)

# --- Maintenance ---

ALARM: Final = unary(
    "/etcdserverpb.Maintenance/Alarm",
    pb.AlarmRequest,
    pb.AlarmResponse,
    "/v3/maintenance/alarm",
    needs.ALARM,
    check=permissions.may_change_alarm,
)
STATUS: Final = unary(
    "/etcdserverpb.Maintenance/Status",
    pb.StatusRequest,
    pb.StatusResponse,
    "/v3/maintenance/status",
    needs.ANY,
    check=None,
)
DEFRAGMENT: Final = unary(
    "/etcdserverpb.Maintenance/Defragment",
    pb.DefragmentRequest,
    pb.DefragmentResponse,
    "/v3/maintenance/defragment",
    needs.OPERATE,
    check=None,
)
HASH: Final = unary(
    "/etcdserverpb.Maintenance/Hash",
    pb.HashRequest,
    pb.HashResponse,
    "/v3/maintenance/hash",
    needs.READ_ALL,
    check=None,
)
HASH_KV: Final = unary(
    "/etcdserverpb.Maintenance/HashKV",
    pb.HashKVRequest,
    pb.HashKVResponse,
    "/v3/maintenance/hashkv",
    needs.READ_ALL,
    check=None,
)
SNAPSHOT: Final = streaming(
    "/etcdserverpb.Maintenance/Snapshot",
    pb.SnapshotRequest,
    pb.SnapshotResponse,
    "/v3/maintenance/snapshot",
    needs.SNAPSHOT,
    is_checked_by_service=False,
)
MOVE_LEADER: Final = unary(
    "/etcdserverpb.Maintenance/MoveLeader",
    pb.MoveLeaderRequest,
    pb.MoveLeaderResponse,
    "/v3/maintenance/transfer-leadership",
    needs.OPERATE,
    check=None,
)
DOWNGRADE: Final = unary(
    "/etcdserverpb.Maintenance/Downgrade",
    pb.DowngradeRequest,
    pb.DowngradeResponse,
    "/v3/maintenance/downgrade",
    needs.OPERATE,
    check=None,
)

# --- Auth ---

AUTH_ENABLE: Final = unary(
    "/etcdserverpb.Auth/AuthEnable",
    pb.AuthEnableRequest,
    pb.AuthEnableResponse,
    "/v3/auth/enable",
    needs.ADMIN,
    check=None,
)
AUTH_DISABLE: Final = unary(
    "/etcdserverpb.Auth/AuthDisable",
    pb.AuthDisableRequest,
    pb.AuthDisableResponse,
    "/v3/auth/disable",
    needs.ADMIN,
    check=None,
)
AUTH_STATUS: Final = unary(
    "/etcdserverpb.Auth/AuthStatus",
    pb.AuthStatusRequest,
    pb.AuthStatusResponse,
    "/v3/auth/status",
    needs.NOTHING,
    check=None,
)
AUTHENTICATE: Final = unary(
    "/etcdserverpb.Auth/Authenticate",
    pb.AuthenticateRequest,
    pb.AuthenticateResponse,
    "/v3/auth/authenticate",
    needs.NOTHING,
    check=None,
)
USER_ADD: Final = unary(
    "/etcdserverpb.Auth/UserAdd",
    pb.AuthUserAddRequest,
    pb.AuthUserAddResponse,
    "/v3/auth/user/add",
    needs.ADMIN,
    check=None,
)
USER_GET: Final = unary(
    "/etcdserverpb.Auth/UserGet",
    pb.AuthUserGetRequest,
    pb.AuthUserGetResponse,
    "/v3/auth/user/get",
    needs.OWN,
    check=permissions.may_see_user,
)
USER_LIST: Final = unary(
    "/etcdserverpb.Auth/UserList",
    pb.AuthUserListRequest,
    pb.AuthUserListResponse,
    "/v3/auth/user/list",
    needs.ADMIN,
    check=None,
)
USER_DELETE: Final = unary(
    "/etcdserverpb.Auth/UserDelete",
    pb.AuthUserDeleteRequest,
    pb.AuthUserDeleteResponse,
    "/v3/auth/user/delete",
    needs.ADMIN,
    check=None,
)
USER_CHANGE_PASSWORD: Final = unary(
    "/etcdserverpb.Auth/UserChangePassword",
    pb.AuthUserChangePasswordRequest,
    pb.AuthUserChangePasswordResponse,
    "/v3/auth/user/changepw",
    needs.ADMIN,
    check=None,
)
USER_GRANT_ROLE: Final = unary(
    "/etcdserverpb.Auth/UserGrantRole",
    pb.AuthUserGrantRoleRequest,
    pb.AuthUserGrantRoleResponse,
    "/v3/auth/user/grant",
    needs.ADMIN,
    check=None,
)
USER_REVOKE_ROLE: Final = unary(
    "/etcdserverpb.Auth/UserRevokeRole",
    pb.AuthUserRevokeRoleRequest,
    pb.AuthUserRevokeRoleResponse,
    "/v3/auth/user/revoke",
    needs.ADMIN,
    check=None,
)
ROLE_ADD: Final = unary(
    "/etcdserverpb.Auth/RoleAdd",
    pb.AuthRoleAddRequest,
    pb.AuthRoleAddResponse,
    "/v3/auth/role/add",
    needs.ADMIN,
    check=None,
)
ROLE_GET: Final = unary(
    "/etcdserverpb.Auth/RoleGet",
    pb.AuthRoleGetRequest,
    pb.AuthRoleGetResponse,
    "/v3/auth/role/get",
    needs.OWN,
    check=permissions.may_see_role,
)
ROLE_LIST: Final = unary(
    "/etcdserverpb.Auth/RoleList",
    pb.AuthRoleListRequest,
    pb.AuthRoleListResponse,
    "/v3/auth/role/list",
    needs.ADMIN,
    check=None,
)
ROLE_DELETE: Final = unary(
    "/etcdserverpb.Auth/RoleDelete",
    pb.AuthRoleDeleteRequest,
    pb.AuthRoleDeleteResponse,
    "/v3/auth/role/delete",
    needs.ADMIN,
    check=None,
)
ROLE_GRANT_PERMISSION: Final = unary(
    "/etcdserverpb.Auth/RoleGrantPermission",
    pb.AuthRoleGrantPermissionRequest,
    pb.AuthRoleGrantPermissionResponse,
    "/v3/auth/role/grant",
    needs.ADMIN,
    check=None,
)
ROLE_REVOKE_PERMISSION: Final = unary(
    "/etcdserverpb.Auth/RoleRevokePermission",
    pb.AuthRoleRevokePermissionRequest,
    pb.AuthRoleRevokePermissionResponse,
    "/v3/auth/role/revoke",
    needs.ADMIN,
    check=None,
)

# --- Lock ---

LOCK: Final = unary(
    "/v3lockpb.Lock/Lock",
    pb.LockRequest,
    pb.LockResponse,
    "/v3/lock/lock",
    needs.WRITE_KEYS,
    check=permissions.may_queue,
)
UNLOCK: Final = unary(
    "/v3lockpb.Lock/Unlock",
    pb.UnlockRequest,
    pb.UnlockResponse,
    "/v3/lock/unlock",
    needs.WRITE_KEYS,
    check=permissions.may_unlock,
)

# --- Election ---

CAMPAIGN: Final = unary(
    "/v3electionpb.Election/Campaign",
    pb.CampaignRequest,
    pb.CampaignResponse,
    "/v3/election/campaign",
    needs.WRITE_KEYS,
    check=permissions.may_queue,
)
PROCLAIM: Final = unary(
    "/v3electionpb.Election/Proclaim",
    pb.ProclaimRequest,
    pb.ProclaimResponse,
    "/v3/election/proclaim",
    needs.WRITE_KEYS,
    check=permissions.may_lead,
)
LEADER: Final = unary(
    "/v3electionpb.Election/Leader",
    pb.LeaderRequest,
    pb.LeaderResponse,
    "/v3/election/leader",
    needs.READ_KEYS,
    check=permissions.may_see_leader,
)
OBSERVE: Final = streaming(
    "/v3electionpb.Election/Observe",
    pb.LeaderRequest,
    pb.LeaderResponse,
    "/v3/election/observe",
    needs.READ_KEYS,
    is_checked_by_service=True,
)
RESIGN: Final = unary(
    "/v3electionpb.Election/Resign",
    pb.ResignRequest,
    pb.ResignResponse,
    "/v3/election/resign",
    needs.WRITE_KEYS,
    check=permissions.may_lead,
)

# --- Health ---

HEALTH_CHECK: Final = unary(
    "/grpc.health.v1.Health/Check", pb.HealthCheckRequest, pb.HealthCheckResponse, "", needs.NOTHING, check=None
)
HEALTH_WATCH: Final = streaming(
    "/grpc.health.v1.Health/Watch",
    pb.HealthCheckRequest,
    pb.HealthCheckResponse,
    "",
    needs.NOTHING,
    is_checked_by_service=False,
)

#: The unary and the streaming methods, by path, without handlers.
UNARY: Final = {each.path: each for each in globals().values() if isinstance(each, UnaryMethod)}
STREAMING: Final = {each.path: each for each in globals().values() if isinstance(each, StreamingMethod)}

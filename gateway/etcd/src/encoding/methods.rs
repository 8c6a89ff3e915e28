//! The calls that are offered, with their paths, and the answers to all others.

use crate::error::Error;
use tonic::Code;

/// The names of a call.
#[derive(Debug)]
pub struct Route {
    pub method: Method,
    pub grpc_path: &'static str,
    /// Follows `/v3/`.
    pub json_path: &'static str,
    /// The value of the label `method` in metrics.
    pub label: &'static str,
    /// The name in the audit log.
    pub audited_name: &'static str,
}

/// Declares [`Method`] and [`ROUTES`].
macro_rules! routes {
    ($($service:literal $method:ident $json_path:literal $label:literal;)*) => {
        /// A call that is offered.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Method { $($method),* }

        /// In the order of [`Method`].
        pub static ROUTES: &[Route] = &[$(Route {
            method: Method::$method,
            grpc_path: concat!("/", $service, "/", stringify!($method)),
            json_path: $json_path,
            label: concat!("etcd_", $label),
            audited_name: concat!("etcd.", stringify!($method)),
        }),*];
    };
}

routes! {
    "etcdserverpb.KV" Range "kv/range" "range";
    "etcdserverpb.KV" Put "kv/put" "put";
    "etcdserverpb.KV" DeleteRange "kv/deleterange" "delete_range";
    "etcdserverpb.KV" Txn "kv/txn" "txn";
    "etcdserverpb.KV" Compact "kv/compaction" "compact";
    "etcdserverpb.Watch" Watch "watch" "watch";
    "etcdserverpb.Lease" LeaseGrant "lease/grant" "lease_grant";
    "etcdserverpb.Lease" LeaseRevoke "lease/revoke" "lease_revoke";
    "etcdserverpb.Lease" LeaseKeepAlive "lease/keepalive" "lease_keep_alive";
    "etcdserverpb.Lease" LeaseTimeToLive "lease/timetolive" "lease_time_to_live";
    "etcdserverpb.Lease" LeaseLeases "lease/leases" "lease_leases";
    "v3lockpb.Lock" Lock "lock/lock" "lock";
    "v3lockpb.Lock" Unlock "lock/unlock" "unlock";
    "v3electionpb.Election" Campaign "election/campaign" "campaign";
    "v3electionpb.Election" Proclaim "election/proclaim" "proclaim";
    "v3electionpb.Election" Leader "election/leader" "leader";
    "v3electionpb.Election" Observe "election/observe" "observe";
    "v3electionpb.Election" Resign "election/resign" "resign";
    "etcdserverpb.Cluster" MemberList "cluster/member/list" "member_list";
    "etcdserverpb.Maintenance" Status "maintenance/status" "status";
    "etcdserverpb.Maintenance" Alarm "maintenance/alarm" "alarm";
    "etcdserverpb.Maintenance" HashKV "maintenance/hashkv" "hash_kv";
    "etcdserverpb.Maintenance" Defragment "maintenance/defragment" "defragment";
    "etcdserverpb.Maintenance" Snapshot "maintenance/snapshot" "snapshot";
    "etcdserverpb.Auth" Authenticate "auth/authenticate" "authenticate";
    "etcdserverpb.Auth" AuthStatus "auth/status" "auth_status";
    "etcdserverpb.Auth" AuthEnable "auth/enable" "auth_enable";
    "etcdserverpb.Auth" AuthDisable "auth/disable" "auth_disable";
    "etcdserverpb.Auth" UserAdd "auth/user/add" "user_add";
    "etcdserverpb.Auth" UserGet "auth/user/get" "user_get";
    "etcdserverpb.Auth" UserList "auth/user/list" "user_list";
    "etcdserverpb.Auth" UserDelete "auth/user/delete" "user_delete";
    "etcdserverpb.Auth" UserChangePassword "auth/user/changepw" "user_change_password";
    "etcdserverpb.Auth" UserGrantRole "auth/user/grant" "user_grant_role";
    "etcdserverpb.Auth" UserRevokeRole "auth/user/revoke" "user_revoke_role";
    "etcdserverpb.Auth" RoleAdd "auth/role/add" "role_add";
    "etcdserverpb.Auth" RoleGet "auth/role/get" "role_get";
    "etcdserverpb.Auth" RoleList "auth/role/list" "role_list";
    "etcdserverpb.Auth" RoleDelete "auth/role/delete" "role_delete";
    "etcdserverpb.Auth" RoleGrantPermission "auth/role/grant" "role_grant_permission";
    "etcdserverpb.Auth" RoleRevokePermission "auth/role/revoke" "role_revoke_permission";
}

impl Method {
    pub fn of_grpc_path(path: &str) -> Option<Self> {
        ROUTES.iter().find(|route| route.grpc_path == path).map(|route| route.method)
    }

    /// Also accepts the paths of etcd 3.3, which many clients still use.
    pub fn of_json_path(path: &str) -> Option<Self> {
        let path = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
        let path = path.strip_prefix("kv/").filter(|it| it.starts_with("lease/")).unwrap_or(path);
        ROUTES.iter().find(|route| route.json_path == path).map(|route| route.method)
    }

    /// The name of the call in the audit log, such as `etcd.Put`.
    pub fn audited_name(self) -> &'static str {
        ROUTES[self as usize].audited_name
    }

    /// True if the client may send any number of requests.
    pub const fn streams_requests(self) -> bool {
        matches!(self, Self::Watch | Self::LeaseKeepAlive)
    }

    pub const fn streams_responses(self) -> bool {
        self.streams_requests() || matches!(self, Self::Observe | Self::Snapshot)
    }

    /// True for the calls of the service `Auth`.
    pub fn concerns_users(self) -> bool {
        ROUTES[self as usize].json_path.starts_with("auth/")
    }

    /// True for maintenance that, among the users of a store, only those with the role `root` may ask for.
    pub const fn needs_root(self) -> bool {
        matches!(self, Self::Defragment | Self::Snapshot | Self::HashKV)
    }

    /// True if the call may change the store.
    pub const fn writes(self) -> bool {
        matches!(
            self,
            Self::Put
                | Self::DeleteRange
                | Self::Txn
                | Self::Compact
                | Self::LeaseGrant
                | Self::LeaseRevoke
                | Self::LeaseKeepAlive
                | Self::Lock
                | Self::Unlock
                | Self::Campaign
                | Self::Proclaim
                | Self::Resign
        )
    }
}

/// A word in the path of a refused call, over gRPC or JSON, and what to use instead. The first match applies.
const ADVICE: [(&str, &str); 4] = [
    (
        "member",
        "the members are the gateways with --etcd-listen: start or stop one. For storage nodes use `rangedb-cli admin nodes`",
    ),
    ("hash", "use HashKV; `rangedb-cli admin ranges verify` compares replicas"),
    (
        "leader",
        "each range has a leader of its own: use `rangedb-cli admin ranges transfer-leader`",
    ),
    ("downgrade", "use `rangedb-cli admin upgrade`"),
];

/// The answer to a call of etcd that is not offered. `None` if the path belongs to no such call.
pub fn refusal(path: &str) -> Option<Error> {
    let json = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"));
    let services = ["cluster/", "maintenance/"];
    let is_etcd = crate::wire::REFUSED_PATHS.contains(&path)
        || json.is_some_and(|path| services.iter().any(|service| path.starts_with(service)));
    let path = is_etcd.then(|| path.to_ascii_lowercase())?;
    let (_, advice) = ADVICE.iter().find(|(word, _)| path.contains(word))?;
    Some(Error::other(Code::Unimplemented, format_args!("this call is not offered; {advice}")))
}

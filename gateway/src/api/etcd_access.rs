//! Gives the etcd port (`gateway/etcd`) the admission and the logins of this gateway. Its clients have the permissions
//! of their roles for the native keys.

use super::grpc::AuthService;
use super::rest::{self, HttpCalls};
use super::{CallKind, Entrance, Interface};
use crate::auth::{AuditEvent, Auth, Caller, Outcome, StoreAccess};
use axum::Router;
use axum::extract::Request;
use axum::http::{Extensions, HeaderMap};
use axum::response::Response;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use rangedb_auth::{
    Action, Author, Change, Secret, StoreChange, StorePrincipals, UserRecord, hash_for_etcd,
    hash_store_password,
};
use rangedb_etcd::api::{AccessControl, Client, Handler, STREAMS};
use rangedb_etcd::encoding::Method;
use rangedb_etcd::{Access, Error, KeySpan};
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::internal::gateway::auth_server::Auth as _;
use rangedb_proto::internal::v1::ForwardedCaller;
use rangedb_proto::v1::{LoginRequest, LoginResponse};
use rangedb_service::budget::halfway;
use rangedb_service::calls::Protocol;
use rangedb_service::grpc::ConnectionInfo;
use rangedb_types::FeatureLevel;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

const ETCD_HASH_TIME_MAX: Duration = Duration::from_secs(3);

pub struct EtcdAccess {
    entrance: Entrance,
    auth: Arc<Auth>,
    store: StoreAccess,
    logins: Arc<AuthService>,
    calls: HttpCalls,
    cors_origins: Vec<String>,
}

impl EtcdAccess {
    pub fn new(
        auth: Arc<Auth>,
        logins: Arc<AuthService>,
        calls: HttpCalls,
        cors_origins: Vec<String>,
    ) -> Self {
        let store = auth.store.clone().expect("a gateway with an etcd port follows its users");
        let entrance = calls.entrance.of_etcd_port(store.clone(), &STREAMS);
        Self { entrance, auth, store, logins, calls, cors_origins }
    }

    /// Gives a password from before feature level 6 the hash that a snapshot needs. A login is the only time at which
    /// the password is known.
    async fn add_etcd_hash(
        &self,
        (name, password): (&str, &str),
        user: &UserRecord,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if user.etcd_hash.is_some() || !self.logins.levels.is_active(FeatureLevel::SIXTH) {
            return Ok(());
        }
        let etcd_hash =
            self.auth.hash_password(deadline, password.to_owned(), hash_for_etcd).await?;
        let (name, password_hash) = (name.to_owned(), user.password_hash.clone());
        let change = StoreChange::AddEtcdHash { name, password_hash, etcd_hash };
        self.change_users(Author::Cluster, change, deadline).await
    }
}

#[tonic::async_trait]
impl AccessControl for EtcdAccess {
    fn admit<'a>(
        &'a self,
        protocol: Protocol,
        open_paths: &'static [&'static str],
        method: Option<Method>,
        request: Request,
        handler: Handler<'a>,
    ) -> BoxFuture<'a, Result<Response, Status>> {
        let kind = method.map(CallKind::of_etcd).unwrap_or_default();
        let interface = Interface { protocol, open_paths };
        Box::pin(self.entrance.serve(interface, kind, request, (), handler))
    }

    fn client(&self, request: &Extensions, call: &'static str) -> Option<Arc<dyn Client>> {
        let caller = request.get::<Caller>()?.clone().of_etcd_port().in_call(call);
        Some(Arc::new(EtcdCaller(RwLock::new(caller))))
    }

    fn has_cluster_users(&self) -> bool {
        self.auth.records.is_some()
    }

    fn admits_guest(&self, request: &Extensions) -> bool {
        self.store.admitted_name(request).is_some()
    }

    fn store_users(&self) -> Result<Arc<StorePrincipals>, Failure> {
        self.store.users()
    }

    async fn change_users(
        &self,
        author: Author,
        change: StoreChange,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let prefix = self.store.users()?.prefix().to_vec();
        let change = Change::OfStore { prefix: prefix.clone(), author, change };
        let revision = self.logins.propose(&change, None, deadline).await?;
        self.store.records.wait_for(revision, deadline).await;
        // The native ports learn of a login on another stream.
        let is_required = self.store.users()?.requires_login();
        self.auth.cluster.closed.wait_for_login(&prefix, is_required, deadline).await;
        Ok(())
    }

    async fn hash_password(
        &self,
        password: String,
        deadline: Instant,
    ) -> Result<(Secret, Option<Secret>), Failure> {
        let own = self.auth.hash_password(deadline, password.clone(), hash_store_password).await?;
        if !self.logins.levels.is_active(FeatureLevel::SIXTH) {
            return Ok((own, None));
        }
        Ok((own, Some(self.auth.hash_password(deadline, password, hash_for_etcd).await?)))
    }

    async fn log_in_to_store(
        &self,
        request: &Extensions,
        (name, password): (&str, &str),
        deadline: Instant,
    ) -> Result<Option<String>, Failure> {
        let address = request.get::<ConnectionInfo>().and_then(|it| it.address).map(|it| it.ip());
        let store = self.store.users()?;
        if !store.requires_login() {
            return Ok(None);
        }
        let user = store.records().users.get(name);
        let stored = user.map(|user| user.password_hash.0.clone()).filter(|it| !it.is_empty());
        let matches =
            self.auth.verify_password((address, deadline), password.to_owned(), stored).await?;
        // By the same records: if the password was replaced meanwhile, the token is invalid.
        let token = matches.then(|| store.issue_token(name, self.store.records.now())).flatten();
        // Other names are audited by the login of the cluster, which follows.
        if user.is_some() || !self.has_cluster_users() {
            let outcome = if token.is_some() { Outcome::LoggedIn } else { Outcome::LoginRefused };
            let from = address.map(|it| it.to_string()).unwrap_or_default();
            self.auth.audit.record(AuditEvent::new(
                &store.identity(name).to_string(),
                "Login",
                outcome,
                &from,
            ));
        }
        if let Some(user) = user.filter(|_| matches) {
            // The login must not fail for it, and the next one tries again.
            let until = halfway(deadline).min(Instant::now() + ETCD_HASH_TIME_MAX);
            if let Err(error) = self.add_etcd_hash((name, password), user, until).await {
                tracing::debug!(%error, "a password has not got its hash for etcd");
            }
        }
        Ok(token)
    }

    async fn log_in(
        &self,
        request: tonic::Request<LoginRequest>,
    ) -> Result<tonic::Response<LoginResponse>, Status> {
        self.logins.login(request).await
    }

    fn log_in_with_api_key(&self, name: &str, headers: &HeaderMap) -> Result<(), Failure> {
        let (audit, call) = (&self.auth.audit, "Login");
        let caller = Caller::recognise(&self.auth, headers, None).inspect_err(|failure| {
            if matches!(failure, Failure::NotAuthenticated { .. }) {
                let why = failure.to_string();
                audit.record(AuditEvent::new(name, call, Outcome::LoginRefused, &why));
            }
        })?;
        audit.record(caller.event(call, Outcome::LoggedIn, ""));
        Ok(())
    }

    fn protect(&self, routes: Router, is_loopback: bool) -> Router {
        let routes = rest::protect(routes, &self.calls, is_loopback);
        rest::allow_origins(routes, self.cors_origins.clone())
    }
}

const fn to_action(access: Access) -> Action {
    match access {
        Access::Read => Action::Read,
        Access::Write => Action::Write,
    }
}

struct EtcdCaller(RwLock<Caller>);

impl EtcdCaller {
    fn refuse(&self, failure: Failure) -> Error {
        self.0.read().record_refusal(&failure);
        Error::from(failure)
    }
}

#[tonic::async_trait]
impl Client for EtcdCaller {
    fn store_user(&self) -> Option<String> {
        self.0.read().session().identity().store_user().map(str::to_owned)
    }

    fn may_administer(&self) -> Result<Author, Error> {
        // The request may have arrived long after its headers.
        self.0.write().renew()?;
        let author = self.0.read().may_administer_store();
        author.map_err(|failure| self.refuse(failure))
    }

    fn administers(&self) -> bool {
        self.0.read().may_administer_store().is_ok()
    }

    fn charge(&self, units: u32) -> Result<(), Failure> {
        self.0.read().charge(units)
    }

    async fn record_change(&self, call: &'static str, target: String) -> Result<(), Failure> {
        let caller = self.0.read().clone();
        caller.record_change(call, &target).await
    }
}

impl rangedb_etcd::Caller for EtcdCaller {
    fn renew(&self) -> Result<(), Error> {
        self.0.write().renew().map_err(Error::from)
    }

    fn may(&self, access: Access, span: &KeySpan) -> Result<(), Error> {
        let action = to_action(access);
        let allowed = self.0.read().may_in_span(action, &span.start, &span.end);
        allowed.map_err(|failure| self.refuse(failure))
    }

    fn to_forwarded(&self) -> Option<ForwardedCaller> {
        self.0.read().to_forwarded()
    }

    fn writes_some(&self, span: &KeySpan) -> bool {
        self.0.read().session().permissions().allows_some(Action::Write, &span.start, &span.end)
    }

    fn first_unwritable(&self, span: &KeySpan) -> Option<Bytes> {
        let caller = self.0.read();
        let permissions = caller.session().permissions();
        let denied = permissions.first_denied(Action::Write, &span.start, &span.end);
        denied.map(Bytes::copy_from_slice)
    }

    fn may_some(&self, access: Access, span: &KeySpan) -> Result<(), Error> {
        let (action, key) = (to_action(access), span.start.clone());
        let allowed = self.0.read().session().permissions().allows_some(action, &key, &span.end);
        if allowed {
            Ok(())
        } else {
            Err(self.refuse(Failure::PermissionDenied { action: action.into(), key }))
        }
    }
}

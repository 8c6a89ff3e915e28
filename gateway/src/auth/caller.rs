//! The caller of a request.

use super::{AuditEvent, Auth, Outcome, Protected, StoreAccess};
use rangedb_auth::{Action, Author, CredentialError, Identity, Session};
use rangedb_gateway_core::cluster::CopyTime;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::internal::v1::{ForwardedCaller, forwarded_caller};
use rangedb_proto::v1::not_authenticated::Reason;
use rangedb_service::grpc::{ConnectionInfo, PeerIdentity};
use rangedb_types::key::SYSTEM_PREFIX;
use rangedb_types::limits::LimitError;
use rangedb_types::{Span, invariant, is_before_end, planted};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::time::Instant;
use tonic::Code;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{Extensions, HeaderMap};

/// A recognised caller, in the extensions of its request.
#[derive(Clone)]
pub struct Caller {
    auth: Arc<Auth>,
    session: Arc<Session>,
    /// The generation of the records by which the session was made.
    generation: u64,
    /// The request came through the etcd port, which alone writes the keys of stores.
    is_of_etcd_port: bool,
    /// The name of its call in the audit log; empty until a service has taken the request.
    call: &'static str,
    /// The end of its credentials is in the audit log. A stream may check them again while it ends.
    is_end_audited: bool,
    /// Present if another gateway has forwarded the call.
    origin: Option<Arc<FirstGateway>>,
}

/// What belongs to the gateway that has recognised the caller of a forwarded call.
struct FirstGateway {
    owner: String,
    /// The call was refused here, which that gateway has to audit.
    has_refusal: AtomicBool,
}

/// A session by newer records, or why it has ended, and the generation of those records.
type Renewal = (Result<Session, Failure>, u64);

fn refused(error: CredentialError) -> Failure {
    let reason = match error {
        CredentialError::Invalid | CredentialError::OfDeletedUser => Reason::Invalid,
        CredentialError::Expired => Reason::Expired,
        CredentialError::TooNew => {
            return Failure::PlacementUnavailable { why: error.to_string() };
        }
    };
    Failure::NotAuthenticated { reason, message: error.to_string() }
}

/// The text after `Bearer`; `None` for other schemes.
fn bearer(headers: &HeaderMap) -> Option<Result<&str, Failure>> {
    let value = headers.get(AUTHORIZATION)?;
    let text = value.to_str().ok().and_then(|text| {
        let (scheme, credentials) = text.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| credentials.trim())
    });
    Some(text.ok_or_else(|| Failure::NotAuthenticated {
        reason: Reason::Invalid,
        message: "write `Authorization: Bearer` and a token or an API key".to_owned(),
    }))
}

impl Caller {
    /// Recognises the caller by its headers, or by the certificate of its connection.
    /// Fails with `PlacementUnavailable` while this gateway cannot check credentials.
    pub fn recognise(
        auth: &Arc<Auth>,
        headers: &HeaderMap,
        connection: Option<&ConnectionInfo>,
    ) -> Result<Self, Failure> {
        let auth = Arc::clone(auth);
        let Some(records) = &auth.records else {
            let session = Arc::clone(&auth.anonymous);
            return Ok(Self::new(auth, session, 0));
        };
        let (principals, generation) = records.current()?;
        let session = match (bearer(headers), connection.and_then(|it| it.peer.as_ref())) {
            (Some(credentials), _) => principals.bearer(credentials?, records.now()),
            (None, Some(PeerIdentity::Client(user))) => {
                principals.certificate(user, connection.map_or(0, |it| it.certified_at_ms))
            }
            (None, _) => {
                return Err(Failure::NotAuthenticated {
                    reason: Reason::Missing,
                    message: "this cluster requires a login: send `Authorization: Bearer` with a token or an API key"
                        .to_owned(),
                });
            }
        };
        let session = Arc::new(session.map_err(refused)?);
        records.record_use(&session);
        if principals.replaces_first_key(&session) {
            records.first_key_replaced.notify_one();
        }
        Ok(Self::new(auth, session, generation))
    }

    /// Recognises a caller of the etcd port. The first that applies: a token of the store, credentials of the cluster, and
    /// the name under which the port admits it. As in etcd, a wrong token is ignored while no login is required.
    pub fn recognise_in_store(
        auth: &Arc<Auth>,
        access: &StoreAccess,
        headers: &HeaderMap,
        request: &Extensions,
    ) -> Result<Self, Failure> {
        let (store, generation) = access.records.of_store()?;
        let caller = |session| Self::new(Arc::clone(auth), Arc::new(session), generation);
        let token = bearer(headers);
        if let Some(Ok(token)) = &token {
            match store.bearer(token, access.records.now()) {
                Err(CredentialError::Invalid) => {}
                session => return session.map(caller).map_err(refused),
            }
        }
        let of_cluster =
            auth.records.as_ref().map(|_| Self::recognise(auth, headers, request.get()));
        let refusal = match of_cluster {
            Some(Err(refusal @ Failure::NotAuthenticated { .. })) => Some(refusal),
            Some(recognised) => return recognised,
            None => None,
        };
        let name =
            access.admitted_name(request).filter(|_| token.is_none() || !store.requires_login());
        let session = name.ok_or(CredentialError::Invalid).and_then(|it| store.without_token(it));
        session.map(caller).map_err(|error| refusal.unwrap_or_else(|| refused(error)))
    }

    fn new(auth: Arc<Auth>, session: Arc<Session>, generation: u64) -> Self {
        // An anonymous caller has every permission, and no rate limit.
        invariant!(
            auth.records.is_none() || *session.identity() != Identity::Anonymous,
            "a gateway that requires a login has no anonymous callers"
        );
        Self {
            auth,
            session,
            generation,
            is_of_etcd_port: false,
            call: "",
            is_end_audited: false,
            origin: None,
        }
    }

    /// The caller of a forwarded call. It has the grants that it has in the first gateway, and no rate limit.
    pub fn from_forwarded(auth: &Arc<Auth>, caller: ForwardedCaller) -> Self {
        let ForwardedCaller { owner, readable, mut writable } = caller;
        if planted!("forwarded-call-has-all-grants") {
            writable.push(forwarded_caller::Span::default());
        }
        let readable = readable.into_iter().map(|span| (Action::Read, span));
        let allowed = readable.chain(writable.into_iter().map(|span| (Action::Write, span)));
        let allowed = allowed
            .map(|(action, it)| (action, Span { start: it.start.into(), end: it.end.into() }));
        let session = Arc::new(Session::forwarded(owner.clone(), allowed));
        let origin = Some(Arc::new(FirstGateway { owner, has_refusal: false.into() }));
        Self { origin, ..Self::new(Arc::clone(auth), session, 0) }
    }

    /// `None` if the call was forwarded already.
    pub fn to_forwarded(&self) -> Option<ForwardedCaller> {
        let spans = |action| {
            let spans = self.session.permissions().spans(action);
            spans
                .map(|it| forwarded_caller::Span { start: it.start.into(), end: it.end.into() })
                .collect()
        };
        self.origin.is_none().then(|| ForwardedCaller {
            owner: self.owner(),
            readable: spans(Action::Read),
            writable: spans(Action::Write),
        })
    }

    /// True if a check of a forwarded call has failed.
    pub fn was_refused(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.has_refusal.load(Relaxed))
    }

    /// The same caller for a request of the etcd API, which may write the keys of a store.
    pub fn of_etcd_port(self) -> Self {
        Self { is_of_etcd_port: true, ..self }
    }

    /// The same caller, whose refusals are audited under the name of this call or request.
    pub fn in_call(self, call: &'static str) -> Self {
        Self { call, ..self }
    }

    /// Checks the caller again. Calls that last long do this before each step.
    /// Fails if the credentials have expired or were revoked since.
    pub fn renew(&mut self) -> Result<(), Failure> {
        if let Some((renewed, generation)) = self.renewed_session()? {
            if let Err(failure @ Failure::NotAuthenticated { .. }) = &renewed
                && !std::mem::replace(&mut self.is_end_audited, true)
            {
                self.record_refusal(failure);
            }
            self.session = Arc::new(renewed?);
            self.generation = generation;
        }
        Ok(())
    }

    /// `None` while the session is up to date.
    fn renewed_session(&self) -> Result<Option<Renewal>, Failure> {
        let session = &*self.session;
        let is_due = |generation, now| {
            generation != self.generation || (1..=now).contains(&session.expires_at())
        };
        Ok(match (&self.auth.store, &self.auth.records) {
            (Some(StoreAccess { records, .. }), _) if session.identity().store_user().is_some() => {
                let ((store, generation), now) = (records.of_store()?, records.now());
                is_due(generation, now)
                    .then(|| (store.renew(session, now).map_err(refused), generation))
            }
            (_, Some(records)) => {
                records.record_use(session);
                let ((principals, generation), now) = (records.current()?, records.now());
                is_due(generation, now)
                    .then(|| (principals.renew(session, now).map_err(refused), generation))
            }
            (_, None) => None,
        })
    }

    pub fn session(&self) -> &Session {
        &self.session
    }

    /// A number that tells callers apart: by their identity, or by their address if they have none.
    pub fn number(&self, address: Option<IpAddr>) -> u64 {
        let mut hasher = DefaultHasher::new();
        match self.session.identity() {
            Identity::Anonymous => address.hash(&mut hasher),
            Identity::OfStore { user, .. } if user.is_empty() => address.hash(&mut hasher),
            identity => identity.hash(&mut hasher),
        }
        hasher.finish()
    }

    /// The name of the caller with that [number](Self::number).
    pub fn name(&self, address: Option<IpAddr>) -> String {
        let identity = self.session.identity();
        let has_none = *identity == Identity::Anonymous || identity.store_user() == Some("");
        match address {
            Some(address) if has_none => format!("address:{}", address.to_canonical()),
            _ => identity.to_string(),
        }
    }

    /// Who owns the transactions of this caller, with the generation of its credentials; empty if the gateway requires no identity.
    pub fn owner(&self) -> String {
        if let Some(origin) = &self.origin {
            return origin.owner.clone();
        }
        match self.session.identity() {
            Identity::Anonymous => String::new(),
            identity => format!("{identity} {}", self.session.generation()),
        }
    }

    /// Checks that the caller may do what the request asks for, and charges its rate limit.
    pub fn authorize<T: Protected>(&self, request: &T) -> Result<(), Failure> {
        if self.is_restricted() {
            self.audited(request.check(self))?;
        }
        if self.is_anonymous() { Ok(()) } else { self.charge(request.units()) }
    }

    /// Charges the caller's rate limit.
    pub fn charge(&self, units: u32) -> Result<(), Failure> {
        let (identity, limit) = (self.session.identity(), self.session.rate_limit());
        let charged = self.auth.limiter.charge(identity, limit, units, Instant::now());
        charged.map_err(|retry_after| Failure::QuotaExceeded { retry_after })
    }

    /// Checks that the caller may do what the request asks for.
    pub fn check<T: Protected>(&self, request: &T) -> Result<(), Failure> {
        if self.is_restricted() { self.audited(request.check(self)) } else { Ok(()) }
    }

    fn is_anonymous(&self) -> bool {
        matches!(self.session.identity(), Identity::Anonymous)
    }

    fn is_restricted(&self) -> bool {
        !self.is_anonymous() || !self.auth.cluster.closed.is_empty()
    }

    fn audited(&self, checked: Result<(), Failure>) -> Result<(), Failure> {
        checked.inspect_err(|failure| self.record_refusal(failure))
    }

    /// Writes the failure of a check to the audit log, unless it only asks the caller to try again.
    pub fn record_refusal(&self, failure: &Failure) {
        if let Some(origin) = &self.origin {
            origin.has_refusal.store(true, Relaxed);
        } else if !matches!(
            failure,
            Failure::PrefixClosed { .. } | Failure::PlacementUnavailable { .. }
        ) {
            self.auth.audit.record(self.event(self.call, Outcome::Refused, &failure.to_string()));
        }
    }

    /// Like [`Self::authorize`], but waits while the rate limit is used up. For the parts of a call that has begun.
    pub async fn authorize_part<T: Protected>(&self, part: &T) -> Result<(), Failure> {
        loop {
            match self.authorize(part) {
                Err(Failure::QuotaExceeded { retry_after }) => {
                    tokio::time::sleep(retry_after).await;
                }
                checked => return checked,
            }
        }
    }

    /// An event of this caller for the audit log.
    pub fn event(&self, call: &str, outcome: Outcome, detail: &str) -> AuditEvent {
        AuditEvent::new(&self.session.identity().to_string(), call, outcome, detail)
    }

    /// Records a change of the cluster before it is made.
    /// Refuses the change if the audit log cannot be written.
    pub async fn record_change(&self, call: &str, target: &str) -> Result<(), Failure> {
        let recorded = self.auth.audit.record_change(self.event(call, Outcome::Allowed, target));
        recorded.await.map_err(|error| Failure::ChangeRefused {
            code: Code::FailedPrecondition,
            message: error.to_string(),
        })
    }

    /// Checks the permission for a key. Also refuses closed prefixes, reserved keys, and native writes to etcd stores.
    pub fn may(&self, action: Action, key: &[u8]) -> Result<(), Failure> {
        self.may_even_if_closed(action, key)?;
        self.auth
            .cluster
            .closed
            .check(self.writes_natively(action), |closed| closed.contains(key))?;
        self.check_store_logins(|store| store.contains(key))
    }

    /// A gateway that requires no identity must not show what the etcd port shows only after a login.
    fn check_store_logins(&self, overlaps: impl Fn(&Span) -> bool) -> Result<(), Failure> {
        if !self.is_anonymous() {
            return Ok(());
        }
        let store = self.auth.cluster.closed.store_with_login(|span, _| overlaps(span));
        store.map_or(Ok(()), |store| {
            Err(Failure::SystemKey(format!(
                "keys that begin with `{}` belong to an etcd store that requires a login; leave them out, or read them through its etcd port",
                store.prefix.escape_ascii()
            )))
        })
    }

    /// For removing or rewinding the etcd stores at a prefix. A store that has its own users is left to them, unless the
    /// caller has an identity.
    pub(super) fn may_replace_stores(&self, prefix: &[u8]) -> Result<(), Failure> {
        self.may_administer()?;
        if !self.is_anonymous() {
            return Ok(());
        }
        let (closed, replaced) = (&self.auth.cluster.closed, Span::of_prefix(prefix));
        let store =
            closed.store_with_login(|span, it| !it.awaits_users && span.overlaps(&replaced));
        store.map_or(Ok(()), |store| {
            Err(Failure::SystemKey(format!(
                "the etcd store `{}` requires a login, and this call has none; its root must run `etcdctl auth disable` first",
                store.prefix.escape_ascii()
            )))
        })
    }

    const fn writes_natively(&self, action: Action) -> bool {
        matches!(action, Action::Write) && !self.is_of_etcd_port
    }

    /// For calls that only end an earlier write, which a restore or rewind may be waiting for.
    pub(super) fn may_even_if_closed(&self, action: Action, key: &[u8]) -> Result<(), Failure> {
        let allowed = self.session.permissions().allows_key(action, key);
        if allowed { check_not_reserved(key) } else { Err(denied(action, key)) }
    }

    /// The last copy of a link that is wanted, among those that have ended. `is_wanted` also gets its keys.
    pub fn last_copy(&self, is_wanted: impl Fn(&Span, CopyTime) -> bool) -> Option<CopyTime> {
        self.auth.cluster.closed.last_copy(is_wanted)
    }

    /// For keys whose permissions an earlier call has checked. An empty `end` is unbounded.
    pub fn check_open(&self, start: &[u8], end: &[u8]) -> Result<(), Failure> {
        self.auth.cluster.closed.check_span(false, start, end)
    }

    /// Checks the permission for all keys from `start` to `end`, and that none of them is closed.
    pub fn may_in_span(&self, action: Action, start: &[u8], end: &[u8]) -> Result<(), Failure> {
        if let Some(key) = self.session.permissions().first_denied(action, start, end) {
            return Err(denied(action, key));
        }
        match action {
            Action::Admin => Ok(()),
            Action::Read | Action::Write => {
                self.auth.cluster.closed.check_span(self.writes_natively(action), start, end)?;
                self.check_store_logins(|store| {
                    is_before_end(&store.start, end) && is_before_end(start, &store.end)
                })
            }
        }
    }

    /// True if the caller may write all keys of a span; an empty `end` is unbounded. False is no refusal, and is not audited.
    pub fn writes_all(&self, start: &[u8], end: &[u8]) -> bool {
        self.may_in_span(Action::Write, start, end).is_ok() && check_not_reserved(start).is_ok()
    }

    /// As whom the caller may change the users of the store that this gateway serves.
    pub fn may_administer_store(&self) -> Result<Author, Failure> {
        let store = self.auth.store.as_ref().map(StoreAccess::users).transpose()?;
        store.and_then(|it| it.author(&self.session)).ok_or_else(|| denied(Action::Admin, b""))
    }

    /// Checks that the caller is an administrator of the whole cluster.
    pub fn may_administer(&self) -> Result<(), Failure> {
        self.may_in_span(Action::Admin, b"", b"")
    }
}

/// The services refuse these keys, too, but do not audit that.
pub(super) fn check_not_reserved(key: &[u8]) -> Result<(), Failure> {
    if key.starts_with(SYSTEM_PREFIX) {
        return Err(Failure::SystemKey(LimitError::SystemKey.to_string()));
    }
    Ok(())
}

fn denied(action: Action, key: &[u8]) -> Failure {
    Failure::PermissionDenied { action: action.into(), key: key.to_vec().into() }
}

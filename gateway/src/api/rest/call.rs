//! The parts of a request that do not depend on its route.
//!
//! Invariant: every request that a service gets from this interface is made here, with all that the service must know
//! about the caller.

use super::decode::{Part, percent_decode};
use super::problem::Problem;
use super::query::Query;
use crate::api::waiting_call;
use crate::auth::Caller;
use axum::body::Body;
use axum::extract::{FromRequest, Request};
use axum::http::{Extensions, HeaderMap, HeaderName, Method, Uri, header};
use bytes::Bytes;
use rangedb_gateway_core::errors::Failure;
use rangedb_service::calls::{CallReservation, RequestReservation};
use rangedb_service::grpc::parse_timeout;
use std::num::NonZeroU64;
use std::time::Duration;
use tonic::metadata::MetadataMap;

/// The header with the time limit of a call; the parameter `timeout_ms` has the same meaning.
const TIMEOUT_HEADER: &str = "timeout-ms";
/// Longer timeouts are reduced to this one. The services have shorter maxima.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
/// The path of a key begins with this.
const KEY_PATH: &str = "/keys/";

/// A request without its body.
pub struct Call {
    pub query: Query,
    pub headers: HeaderMap,
    uri: Uri,
    timeout: Option<Duration>,
    /// Set by the layers around the interface: the reservation of the call's memory.
    extensions: Extensions,
}

impl Call {
    /// Takes a request apart. `parameters` are the names that its route accepts in the query.
    /// Refuses unknown parameters, and a condition on anything but one key.
    pub fn new(request: Request, parameters: &[&'static str]) -> Result<(Self, Body), Problem> {
        let (parts, body) = request.into_parts();
        let query = Query::parse(parts.uri.query().unwrap_or_default(), parameters)?;
        let timeout = timeout(&query, &parts.headers)?;
        if !parts.uri.path().starts_with(KEY_PATH) {
            refuse_conditions(&parts.method, &parts.headers)?;
        }
        let (headers, uri, extensions) = (parts.headers, parts.uri, parts.extensions);
        Ok((Self { query, headers, uri, timeout, extensions }, body))
    }

    /// The key in the path.
    pub fn key(&self) -> Result<Bytes, Failure> {
        // The first segment names the route.
        self.query.path_key(self.uri.path().splitn(3, '/').nth(2).unwrap_or_default())
    }

    /// The name of a user, role or API key, with which the path ends.
    pub fn name(&self) -> Result<String, Failure> {
        let text = self.uri.path().rsplit('/').next().unwrap_or_default();
        let bytes = percent_decode("name", text, Part::Path)?;
        String::from_utf8(bytes).map_err(|_| Failure::invalid("name", "the name is not UTF-8"))
    }

    /// Audits the refusal of a reserved key by a check that precedes the service `call`.
    pub fn record_if_reserved(&self, call: &'static str, failure: &Failure) {
        if let (Failure::SystemKey(_), Some(caller)) = (failure, self.extensions.get::<Caller>()) {
            caller.clone().in_call(call).record_refusal(failure);
        }
    }

    /// Makes the request for a service.
    pub fn request<T>(&self, message: T) -> tonic::Request<T> {
        tonic::Request::from_parts(self.metadata(), self.extensions.clone(), message)
    }

    fn metadata(&self) -> MetadataMap {
        let mut head = tonic::Request::new(());
        if let Some(timeout) = self.timeout {
            head.set_timeout(timeout);
        }
        head.into_parts().0
    }

    /// Keeps memory reserved until the call ends, even if a write outlives its client.
    pub fn hold(&self, reservation: CallReservation) {
        if let Some(call) = self.extensions.get::<RequestReservation>() {
            call.add(reservation);
        }
    }

    /// The value of a header that has at most one; `field` names it in the error.
    /// Refuses several values, and one that is not text.
    pub fn header(
        &self,
        name: impl Into<HeaderName>,
        field: &'static str,
    ) -> Result<Option<&str>, Failure> {
        single_value(&self.headers, &name.into(), field)
    }
}

/// For a route without a body and without parameters of its own.
impl<S: Send + Sync> FromRequest<S> for Call {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        Ok(Self::new(request, &[])?.0)
    }
}

/// Refuses conditions where they have no meaning, since the caller relies on them.
fn refuse_conditions(method: &Method, headers: &HeaderMap) -> Result<(), Failure> {
    let field = if headers.get(header::IF_MATCH).is_some_and(|tags| tags != "*") {
        "If-Match"
    } else if headers.contains_key(header::IF_NONE_MATCH) && !method.is_safe() {
        // A read with this header only offers to do without the answer.
        "If-None-Match"
    } else {
        return Ok(());
    };
    let message = "only /keys/KEY can have this condition; POST /batch has conditions on others";
    Err(Failure::invalid(field, message))
}

fn single_value<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
    field: &'static str,
) -> Result<Option<&'a str>, Failure> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(Failure::invalid(field, "the header is given twice"));
    }
    let text = value.to_str().map_err(|_| Failure::invalid(field, "the header is not text"));
    text.map(|text| Some(text.trim()))
}

fn timeout(query: &Query, headers: &HeaderMap) -> Result<Option<Duration>, Failure> {
    let header = single_value(headers, &HeaderName::from_static(TIMEOUT_HEADER), "Timeout-Ms")?;
    let of_query: Option<u64> = query.parse_value("timeout_ms")?;
    let of_header = header
        .filter(|_| of_query.is_none())
        .map(str::parse::<NonZeroU64>)
        .transpose()
        .map_err(|_| {
            Failure::invalid("Timeout-Ms", "the timeout is a number of milliseconds, at least 1")
        })?;
    let millis = of_query.or(of_header.map(NonZeroU64::get));
    if millis == Some(0) {
        return Err(Failure::invalid("timeout_ms", "the timeout must be at least 1 ms"));
    }
    // What a wait at the entrance has left of it.
    let left =
        headers.get(waiting_call::TIMEOUT_HEADER).and_then(|it| parse_timeout(it.to_str().ok()?));
    let longest = left.unwrap_or(TIMEOUT_MAX).min(TIMEOUT_MAX);
    Ok(millis.map(|millis| Duration::from_millis(millis).min(longest)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(uri: &str, timeout: Option<&str>) -> Result<Call, Problem> {
        let mut request = axum::http::Request::get(uri);
        if let Some(timeout) = timeout {
            request = request.header(TIMEOUT_HEADER, timeout);
        }
        Call::new(request.body(Body::empty()).unwrap(), &["at"]).map(|(call, _)| call)
    }

    #[test]
    fn the_timeout_is_passed_on() {
        let timeout = |uri: &str, header: Option<&str>| {
            let request = call(uri, header).ok()?.request(());
            Some(request.metadata().get("grpc-timeout").map(|it| it.to_str().unwrap().to_owned()))
        };
        assert_eq!(timeout("/keys/a", None), Some(None));
        assert!(timeout("/keys/a?timeout_ms=250", None).unwrap().is_some());
        assert_eq!(timeout("/keys/a", Some("250")), timeout("/keys/a?timeout_ms=250", Some("9")));
        assert!(timeout(&format!("/keys/a?timeout_ms={}", u64::MAX), None).unwrap().is_some());
        for refused in [timeout("/keys/a?timeout_ms=0", None), timeout("/keys/a", Some("1s"))] {
            assert_eq!(refused, None);
        }
    }

    #[test]
    fn the_key_is_the_rest_of_the_path() {
        for (path, key) in [("a", "a"), ("a/b/", "a/b/"), ("/", "/"), ("%2e%2E?at=1", "..")] {
            let call = call(&format!("/keys/{path}"), None).unwrap();
            assert_eq!(call.key().unwrap(), key, "{path}");
        }
    }

    #[test]
    fn conditions_are_refused_where_they_have_no_meaning() {
        for (method, name, is_accepted) in [
            (Method::GET, header::IF_MATCH, false),
            (Method::GET, header::IF_NONE_MATCH, true),
            (Method::PUT, header::IF_NONE_MATCH, false),
            (Method::PUT, header::ACCEPT, true),
        ] {
            let headers = HeaderMap::from_iter([(name, "\"7\"".parse().unwrap())]);
            assert_eq!(refuse_conditions(&method, &headers).is_ok(), is_accepted, "{headers:?}");
        }
        let any = HeaderMap::from_iter([(header::IF_MATCH, "*".parse().unwrap())]);
        assert!(refuse_conditions(&Method::GET, &any).is_ok());
    }
}

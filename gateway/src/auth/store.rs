//! Whom the etcd port admits besides the users of the cluster: the users of its store, and guests.
//!
//! A guest has the whole store while that requires no login, as every client of an etcd has before `auth enable`.

use super::records::AuthRecords;
use rangedb_auth::StorePrincipals;
use rangedb_gateway_core::errors::Failure;
use rangedb_service::grpc::CommonName;
use std::sync::Arc;
use tonic::codegen::http::Extensions;

/// See the module.
#[derive(Clone)]
pub struct StoreAccess {
    pub records: Arc<AuthRecords>,
    /// Guests need no certificate of the port's own authority.
    pub allows_anonymous: bool,
}

impl StoreAccess {
    pub fn users(&self) -> Result<Arc<StorePrincipals>, Failure> {
        Ok(self.records.of_store()?.0)
    }

    /// The name under which a request is admitted without a token: that of its certificate, or an empty one.
    pub fn admitted_name<'a>(&self, request: &'a Extensions) -> Option<&'a str> {
        let certified = request.get::<CommonName>().map(|name| &*name.0);
        certified.or(self.allows_anonymous.then_some(""))
    }
}

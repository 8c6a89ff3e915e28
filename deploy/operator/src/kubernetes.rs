//! The requests to the API server, in the namespace of the cluster.
//!
//! Objects are JSON, because the manifests of the chart must pass through with fields that this program does not know.
//! Nothing is cached: a decision on an old list of pods could stop a second one.

use crate::resource::{GROUP, KIND, VERSION};
use crate::state::ObjectId;
use kube::Client;
use kube::api::{
    DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams, Preconditions,
};
use kube::core::{ApiResource, DynamicObject, GroupVersionKind, Request, Resource as _};
use serde_json::Value;

/// The name under which the operator owns fields and reports events.
pub const MANAGER: &str = "rangedb-operator";

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Cluster,
    StatefulSet,
    Deployment,
    Pod,
    Claim,
    ConfigMap,
    Event,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another writer came first; the next round sees its change.
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Failed(String),
}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) if status.code == 409 => Self::Conflict(status.message),
            kube::Error::Api(status) if status.code == 404 => Self::NotFound(status.message),
            kube::Error::Api(status) => Self::Failed(status.message),
            other => Self::Failed(other.to_string()),
        }
    }
}

impl From<kube::core::request::Error> for Error {
    fn from(error: kube::core::request::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

pub struct Kubernetes(pub Client);

impl Kubernetes {
    pub fn namespace(&self) -> &str {
        self.0.default_namespace()
    }

    fn requests(&self, kind: Kind) -> Request {
        let (group, version, kind) = match kind {
            Kind::Cluster => (GROUP, VERSION, KIND),
            Kind::StatefulSet => ("apps", "v1", "StatefulSet"),
            Kind::Deployment => ("apps", "v1", "Deployment"),
            Kind::Pod => ("", "v1", "Pod"),
            Kind::Claim => ("", "v1", "PersistentVolumeClaim"),
            Kind::ConfigMap => ("", "v1", "ConfigMap"),
            Kind::Event => ("", "v1", "Event"),
        };
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
        Request::new(DynamicObject::url_path(&resource, Some(self.namespace())))
    }

    /// Null if it does not exist.
    pub async fn get(&self, kind: Kind, name: &str) -> Result<Value, Error> {
        let request = self.requests(kind).get(name, &GetParams::default())?;
        match self.0.request(request).await.map_err(Error::from) {
            Err(Error::NotFound(_)) => Ok(Value::Null),
            result => result,
        }
    }

    pub async fn list(&self, kind: Kind, labels: &str) -> Result<Vec<Value>, Error> {
        let request = self.requests(kind).list(&ListParams::default().labels(labels))?;
        let mut list: Value = self.0.request(request).await?;
        Ok(list["items"].as_array_mut().map(std::mem::take).unwrap_or_default())
    }

    pub async fn create(&self, kind: Kind, object: &Value) -> Result<Value, Error> {
        let request =
            self.requests(kind).create(&PostParams::default(), object.to_string().into())?;
        Ok(self.0.request(request).await?)
    }

    /// Creates or changes the object. Unlike `create` it has the name in its path, to which a role can limit it.
    pub async fn apply(&self, kind: Kind, name: &str, object: &Value) -> Result<Value, Error> {
        let parameters = PatchParams::apply(MANAGER).force();
        let request = self.requests(kind).patch(name, &parameters, &Patch::Apply(object))?;
        Ok(self.0.request(request).await?)
    }

    pub async fn merge(&self, kind: Kind, name: &str, change: &Value) -> Result<Value, Error> {
        let request =
            self.requests(kind).patch(name, &PatchParams::default(), &Patch::Merge(change))?;
        Ok(self.0.request(request).await?)
    }

    /// Fails if the resource has changed since it was read.
    pub async fn replace_status(&self, name: &str, resource: &Value) -> Result<Value, Error> {
        let (parameters, body) = (PostParams::default(), resource.to_string().into());
        let request =
            self.requests(Kind::Cluster).replace_subresource("status", name, &parameters, body)?;
        Ok(self.0.request(request).await?)
    }

    pub async fn delete(&self, kind: Kind, id: &ObjectId) -> Result<Value, Error> {
        let preconditions = Preconditions { uid: Some(id.uid.clone()), resource_version: None };
        let parameters = DeleteParams::default().preconditions(preconditions);
        Ok(self.0.request(self.requests(kind).delete(&id.name, &parameters)?).await?)
    }
}

//! Calls between the servers of one process, without encoding or sockets.
//!
//! Invariants: a call has the metadata that it would have on the network, and the callee checks it in the same way;
//! nothing is queued here, because each side polls the stream of the other, so their own limits hold unchanged.

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use parking_lot::Mutex;
use std::any::{Any, TypeId, type_name};
use std::collections::HashMap;
use std::sync::Arc;
use std::task::Poll;
use tonic::metadata::MetadataMap;
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// One direction of a streaming call.
pub type Messages<T> = BoxStream<'static, Result<T, Status>>;

type Opening<A> = BoxFuture<'static, Result<Messages<A>, Status>>;
type Handler<Q, A> = Arc<dyn Fn(MetadataMap, Messages<Q>) -> Opening<A> + Send + Sync>;
/// What is offered at one address, by its type. The types of its messages identify a streaming method.
type Offers = Mutex<HashMap<TypeId, Box<dyn Any + Send + Sync>>>;

/// The servers of this process, by their advertised addresses. The default has none. Clones share their state.
#[derive(Clone, Default)]
pub struct DirectCalls(Arc<HashMap<String, Arc<Offers>>>);

/// Withdraws an offer when it is dropped. Open streams continue.
#[must_use]
pub struct DirectOffer(Option<(Arc<Offers>, TypeId)>);

/// A method with requests `Q` and answers `A`, at an address in this process.
pub struct DirectMethod<Q, A>(Option<Handler<Q, A>>);

impl DirectCalls {
    /// Calls to these addresses never use the network, not even while their server is starting.
    pub fn at(addresses: impl IntoIterator<Item = String>) -> Self {
        Self(Arc::new(addresses.into_iter().map(|address| (address, Arc::default())).collect()))
    }

    /// Offers a streaming method, if the address is one of this process.
    pub fn offer<Q: 'static, A: 'static, F>(
        &self,
        address: &str,
        open: impl Fn(MetadataMap, Messages<Q>) -> F + Send + Sync + 'static,
    ) -> DirectOffer
    where
        F: Future<Output = Result<Messages<A>, Status>> + Send + 'static,
    {
        let handler: Handler<Q, A> = Arc::new(move |call, requests| open(call, requests).boxed());
        self.share(address, handler)
    }

    /// Offers a handle that the other servers call themselves, if the address is one of this process.
    pub fn share<T: Send + Sync + 'static>(&self, address: &str, handle: T) -> DirectOffer {
        DirectOffer(self.0.get(address).map(|offers| {
            offers.lock().insert(TypeId::of::<T>(), Box::new(handle));
            (Arc::clone(offers), TypeId::of::<T>())
        }))
    }

    /// The handle of this type that a server of the process offers.
    pub fn shared<T: Clone + 'static>(&self) -> Option<T> {
        self.0.values().find_map(|offers| offered(offers))
    }

    /// `None` if the address is that of another process.
    pub fn method<Q: 'static, A: 'static>(&self, address: &str) -> Option<DirectMethod<Q, A>> {
        Some(DirectMethod(offered(self.0.get(address)?)))
    }
}

fn offered<T: Clone + 'static>(offers: &Offers) -> Option<T> {
    offers.lock().get(&TypeId::of::<T>())?.downcast_ref::<T>().cloned()
}

impl Drop for DirectOffer {
    fn drop(&mut self) {
        if let Some((offers, offer)) = &self.0 {
            offers.lock().remove(offer);
        }
    }
}

impl<Q: Send + 'static, A: 'static> DirectMethod<Q, A> {
    /// Opens a stream. `destination` writes the metadata of the call. Fails with UNAVAILABLE if the server does not
    /// run.
    pub async fn call(
        self,
        mut destination: impl Interceptor,
        requests: impl Stream<Item = Q> + Send + Unpin + 'static,
    ) -> Result<Messages<A>, Status> {
        let open =
            self.0.ok_or_else(|| Status::unavailable("the server is starting or stopping"))?;
        let metadata = destination.call(Request::new(()))?.into_parts().0;
        let answers = open(metadata, after_other_tasks(requests).map(Ok).boxed()).await?;
        tracing::info!(messages = type_name::<Q>(), "opened a stream within the process");
        Ok(answers)
    }
}

/// Lets the runnable tasks go first whenever a message is due. The runtime would otherwise poll the stream right after
/// the first task that wakes it, and every message would carry a single request or answer.
pub fn after_other_tasks<T>(mut messages: impl Stream<Item = T> + Unpin) -> impl Stream<Item = T> {
    let mut has_yielded = false;
    stream::poll_fn(move |context| {
        has_yielded = !has_yielded;
        if has_yielded {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        messages.poll_next_unpin(context)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    async fn call(direct: &DirectCalls, name: &'static str) -> Result<Vec<u64>, Code> {
        let destination = move |mut call: Request<()>| {
            call.metadata_mut().insert("name", name.parse().unwrap());
            Ok::<_, Status>(call)
        };
        let method = direct.method::<u8, u64>("own:1").unwrap();
        let answers = method.call(destination, stream::iter([1, 2])).await;
        Ok(answers.map_err(|status| status.code())?.map(Result::unwrap).collect().await)
    }

    #[tokio::test]
    async fn a_method_is_called_while_it_is_offered_and_sees_the_metadata() {
        let direct = DirectCalls::at(["own:1".to_owned()]);
        assert!(direct.method::<u8, u64>("other:1").is_none());
        assert_eq!(call(&direct, "own").await, Err(Code::Unavailable));
        let offer = direct.offer("own:1", |call: MetadataMap, requests: Messages<u8>| async move {
            if call.get("name").unwrap() != "own" {
                return Err(Status::failed_precondition("wrong destination"));
            }
            Ok(requests.map(|request| request.map(u64::from)).boxed())
        });
        assert_eq!(call(&direct, "own").await, Ok(vec![1, 2]));
        assert_eq!(call(&direct, "other").await, Err(Code::FailedPrecondition));
        drop(offer);
        assert_eq!(call(&direct, "own").await, Err(Code::Unavailable));
    }
}

//! Host names that a test can point at any process, as a DNS cache does with the addresses of pods that are gone.
//!
//! A name is a port of `localhost` with a proxy. As with DNS, a change concerns only later connections.

use crate::{ports, wait};
use anyhow::Result;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Dropping it ends its connections.
pub struct Name {
    /// `HOST:PORT`.
    pub address: String,
    /// Where the process listens that has this name.
    pub owner: String,
    target: Arc<Mutex<Option<String>>>,
    _ends: DropGuard,
}

impl Name {
    /// A name that leads to its owner.
    pub async fn of(owner: &str) -> Result<Self> {
        let port = ports::free()?;
        let listener = TcpListener::bind(("127.0.0.1", port)).await?;
        let (target, end) =
            (Arc::new(Mutex::new(Some(owner.to_owned()))), CancellationToken::new());
        tokio::spawn(end.clone().run_until_cancelled_owned(accept(
            listener,
            Arc::clone(&target),
            end.clone(),
        )));
        Ok(Self {
            address: format!("localhost:{port}"),
            owner: owner.to_owned(),
            target,
            _ends: end.drop_guard(),
        })
    }

    pub fn point_at(&self, address: &str) {
        *self.target.lock() = Some(address.to_owned());
    }

    /// Later connections fail.
    pub fn withdraw(&self) {
        *self.target.lock() = None;
    }

    pub fn restore(&self) {
        self.point_at(&self.owner);
    }
}

/// Points each name at the owner of the next one.
pub fn rotate(names: &[Name]) {
    for (name, next) in names.iter().zip(names.iter().cycle().skip(1)) {
        name.point_at(&next.owner);
    }
}

async fn accept(listener: TcpListener, target: Arc<Mutex<Option<String>>>, end: CancellationToken) {
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            wait::pause().await;
            continue;
        };
        let Some(target) = target.lock().clone() else { continue };
        // Errors close the connection, which both ends handle.
        tokio::spawn(end.clone().run_until_cancelled_owned(async move {
            let mut server = TcpStream::connect(target).await?;
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        }));
    }
}

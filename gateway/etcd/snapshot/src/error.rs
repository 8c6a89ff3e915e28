//! Why a file is refused.

/// The texts follow the name of the file, and quote nothing of it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("it is no file of `etcdctl snapshot save`; a compressed one must be unpacked first")]
    NoSnapshot,
    #[error(
        "it has no checksum, so it is cut short, or was copied from a data folder and not saved by `etcdctl snapshot save`"
    )]
    NoChecksum,
    #[error("it is damaged or cut short: {0}")]
    Damaged(&'static str),
    #[error("its keys and leases need more than {gibibytes} GiB of memory")]
    TooManyKeys { gibibytes: u64 },
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

pub(crate) const fn require(holds: bool, otherwise: &'static str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::Damaged(otherwise)) }
}

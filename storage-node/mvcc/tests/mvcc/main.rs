//! The versioned store through its public interface: scripted histories, models, and the stored format.

mod expiry;
mod format;
mod histories;
mod history;
mod model;

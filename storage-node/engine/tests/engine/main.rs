//! The engines through their public interface, on real folders.

mod damage;
mod life;
mod model;

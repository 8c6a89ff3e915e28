//! `import` and `export`: between files and a cluster. The formats of the files are in `cli/formats`.

pub mod export;
pub mod import;

//! The parser of the language: a recursive descent over tokens.
//!
//! Invariants: every token is either understood or refused with its position, so nothing is ignored; a parameter is
//! only ever a value; a text that an earlier release accepts keeps its meaning and the form of its pages in that
//! release's [`Dialect`](crate::Dialect), because nodes of that release parse it too.

mod call;
mod condition;
mod item;
mod lexer;
mod operand;
mod parameters;
mod parser;
mod path;
mod select;
mod shape;
mod typing;
mod unsupported;

pub use typing::{StaticType, static_type};

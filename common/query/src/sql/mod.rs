//! The parser of the language: a recursive descent over tokens.
//!
//! Owns: the grammar and the messages for wrong text. Invariants: every token is either understood or refused with its
//! position, so nothing is ignored; a parameter is only ever a value.

mod condition;
mod lexer;
mod parameters;
mod parser;
mod path;
mod select;
mod shape;
mod unsupported;

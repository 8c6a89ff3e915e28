//! Parses an argument that names a variant of an enum.

use super::MapToVec as _;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Arg, Command, Error, ValueEnum};
use std::ffi::OsStr;

/// As clap's `value_enum`, which compiles its search and its errors again for each enum. No variant may be skipped.
pub fn choice<E: ValueEnum + Send + Sync + 'static>() -> impl TypedValueParser<Value = E> {
    let variants: &'static [E] = E::value_variants();
    let names = variants.iter().map_to_vec(|it| it.to_possible_value().expect("none is skipped"));
    Choice { variants, names }
}

#[derive(Clone)]
struct Choice<E: 'static> {
    variants: &'static [E],
    names: Vec<PossibleValue>,
}

impl<E: Clone + Send + Sync + 'static> TypedValueParser for Choice<E> {
    type Value = E;

    fn parse_ref(
        &self,
        command: &Command,
        argument: Option<&Arg>,
        word: &OsStr,
    ) -> Result<E, Error> {
        Ok(self.variants[position(&self.names, command, argument, word)?].clone())
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(self.names.iter().cloned()))
    }
}

fn position(
    names: &[PossibleValue],
    command: &Command,
    argument: Option<&Arg>,
    word: &OsStr,
) -> Result<usize, Error> {
    let word = word.to_string_lossy();
    PossibleValuesParser::new(names.to_vec()).parse_ref(command, argument, OsStr::new(&*word))?;
    let ignores_case = argument.is_some_and(Arg::is_ignore_case_set);
    Ok(names.iter().position(|name| name.matches(&word, ignores_case)).expect("clap has found it"))
}

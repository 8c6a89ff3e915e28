//! `--param` and `--param-json`. Invariants: both count in one order, that of the command line; the type of a value is
//! never guessed from its text.

use clap::{Arg, ArgAction, ArgMatches, Command};
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::Query;
use serde::de::IgnoredAny;
use std::ffi::OsString;

const TEXT: &str = "param";
const JSON: &str = "param-json";

#[derive(Clone, Debug, PartialEq, Eq)]
enum Parameter {
    Text(OsString),
    Json(String),
}

/// The values of `$1`, `$2` and so on.
#[derive(Debug)]
pub struct Parameters(Vec<Parameter>);

impl Parameters {
    pub fn bind_to(self, query: Query) -> Query {
        self.0.into_iter().fold(query, |query, parameter| match parameter {
            Parameter::Text(text) => query.bind_bytes(text.as_encoded_bytes()),
            Parameter::Json(json) => query.bind_json(json),
        })
    }
}

fn json(text: &str) -> Result<String, String> {
    match serde_json::from_str::<IgnoredAny>(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(format!("it is not JSON ({error}); --param takes text")),
    }
}

impl clap::Args for Parameters {
    fn augment_args(command: Command) -> Command {
        let option = |name: &'static str| {
            Arg::new(name).long(name).action(ArgAction::Append).allow_hyphen_values(true)
        };
        let text = option(TEXT).value_name("TEXT").value_parser(clap::value_parser!(OsString));
        let other = option(JSON).value_name("JSON").value_parser(json);
        command.arg(text.help("Set the next of $1, $2, … to this text")).arg(
            other.help(
                "Set the next of $1, $2, … to a number, true, false, null, or an array for IN",
            ),
        )
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for Parameters {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let places =
            |name: &str| matches.indices_of(name).into_iter().flatten().collect::<Vec<_>>();
        let texts = matches.get_many::<OsString>(TEXT).into_iter().flatten().cloned();
        let others = matches.get_many::<String>(JSON).into_iter().flatten().cloned();
        let mut all: Vec<_> = places(TEXT).into_iter().zip(texts.map(Parameter::Text)).collect();
        all.extend(places(JSON).into_iter().zip(others.map(Parameter::Json)));
        all.sort_by_key(|(place, _)| *place);
        Ok(Self(all.into_iter().map_to_vec(|(_, parameter)| parameter)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args as _, FromArgMatches as _};

    fn parsed(line: &str) -> Result<Query, clap::Error> {
        let command = Parameters::augment_args(Command::new("query"));
        let matches = command.try_get_matches_from(line.split(' '))?;
        Ok(Parameters::from_arg_matches(&matches)?.bind_to(Query::new("")))
    }

    #[test]
    fn parameters_keep_their_order_and_their_types() {
        let query = parsed("query --param 1 --param-json -2 --param --x --param-json=[3]").unwrap();
        assert_eq!(query, Query::new("").bind("1").bind(-2).bind("--x").bind([3]));
        assert!(parsed("query --param-json ann").unwrap_err().to_string().contains("takes text"));
    }
}

//! `HELP`. Prints an overview, or the help of one command.

use super::arranged::subcommand;
use super::grammar::{Builtin, Grammar, begins_query};
use super::words;
use crate::support::exit::Failure;
use clap::Subcommand as _;
use rangedb_types::text::excerpt;

const OVERVIEW: &str = r#"Keys
  PUT key value [--ttl 30s]    write a key; the value is the rest of the line
  GET key                      read a key
  DELETE key                   delete a key, or many with --prefix
  INCR key [n]                 add to a number
  RANGE [start [end]]          list keys and values; also --prefix, --limit, --count
  WATCH [prefix]               print changes until Ctrl-C
  BATCH PUT k1 v1 DELETE k2    write and delete atomically
  SELECT … FROM "prefix" …     query JSON values; EXPLAIN SELECT … shows the plan
  DESCRIBE "prefix"            list the fields of JSON values, and their types

Transactions
  BEGIN [name]                 PUT, GET, DELETE, RANGE and BATCH then belong to it
  COMMIT [name]                apply its writes
  ROLLBACK [name]              discard them
  USE [name]                   switch to an open transaction, or to none
  TRANSACTIONS                 list the open ones

Cluster
  STATS                        keys, memory, connections, leaders, rates, percentiles
  BENCHMARK 10000 prefix 256   write and read so many keys with values of this size

Shell
  HELP [command]               explain a command and its options
  TIMING [ON|OFF]              show the duration of each command
  QUIT, EXIT                   leave; also Ctrl-D

Commands have any letter case. Quote keys that contain blanks: "a b". Double
quotes have the escapes \n \r \t \\ \" and \xff; single quotes have none.
Ctrl-C ends the running command. A line that begins with # is a comment.

The other commands of rangedb-cli work too, for example `admin cluster status`:"#;

/// The commands of the CLI that the overview explains.
const EXPLAINED: [&str; 8] = ["put", "get", "delete", "incr", "range", "watch", "batch", "query"];

const PUT: &str = r#"In the shell the value is the rest of the line, without the options at its end:
  PUT user:1 {"name":"John","age":30}
  PUT greeting hello, world --ttl 30s
A value that is one quoted word loses its quotes: PUT k "  two\nlines""#;

const BATCH: &str = r#"In the shell one batch can both write and delete. Quote values that contain blanks:
  BATCH PUT k1 v1 PUT k2 "v 2" DELETE k3"#;

const QUERY: &str = r#"In the shell a line that begins with SELECT, EXPLAIN or DESCRIBE is a query, without the options at its end:
  SELECT state, count(*), sum(total) FROM "orders/" GROUP BY state
  SELECT * FROM "orders/" WHERE customer.name = $1 LIMIT 10 --param Ann
If its first line is unfinished or ends with \, a query continues up to a semicolon."#;

/// The help for the command with these names, or the overview.
pub fn text(grammar: &Grammar, names: &[String]) -> Result<String, Failure> {
    if names.is_empty() {
        let all =
            grammar.root.get_subcommands().filter(|it| !it.is_hide_set()).map(|it| it.get_name());
        let others: Vec<_> = all
            .filter(|name| !EXPLAINED.contains(name) && !Builtin::has_subcommand(name))
            .collect();
        return Ok(format!("{OVERVIEW}\n  {}", others.join(", ")));
    }
    let names = names.join(" ");
    let mut words = words::split(&names);
    if words.first().is_some_and(begins_query) {
        words = words::split("query");
    }
    let command = words.iter().try_fold(&grammar.root, subcommand).ok_or_else(|| {
        Failure::usage(format!("`{}` is not a command; HELP lists them", excerpt(names.as_bytes())))
    })?;
    let text = command.clone().render_help().to_string().replace("Usage: rangedb-cli ", "Usage: ");
    Ok(match command.get_name() {
        "put" if words.len() == 1 => format!("{text}\n{PUT}"),
        "batch" if words.len() == 1 => format!("{text}\n{BATCH}"),
        "query" => format!("{text}\n{QUERY}"),
        _ => text,
    })
}

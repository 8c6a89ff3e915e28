//! Commands, flags, their values and variables, and exit codes. An alias is an item like the name that it stands for,
//! so a flag can get a new name if the old one stays.

use crate::record::{self, Items};
use anyhow::{Context as _, Result, ensure};
use clap::{Arg, Command, CommandFactory as _};
use rangedb_cli::Arguments;
use rangedb_cli::exit::Exit;
use rangedb_tests::child;

const SERVERS: [&str; 3] = ["rangedb-gateway", "rangedb-placement", "rangedb-storage-node"];

#[tokio::test]
async fn no_command_or_flag_disappears() -> Result<()> {
    let mut items = Items::new();
    add_command(&mut items, "rangedb-cli", &Arguments::command());
    for exit in [
        Exit::Done,
        Exit::NotMet,
        Exit::Usage,
        Exit::Unavailable,
        Exit::Refused,
        Exit::Other,
        Exit::OutcomeUnknown,
        Exit::Removed,
    ] {
        items.insert(format!("rangedb-cli exits with {}: {exit:?}", exit as u8));
    }
    // The arguments of a server are private to its program.
    for server in SERVERS {
        let help = child::run(server, &["-h".to_owned()], child::REFUSAL_LIMIT).await?;
        ensure!(help.code == Some(0), "{help:?}");
        add_help(&mut items, server, &help.stdout)?;
    }
    record::check("commands", &items)
}

fn add_command(items: &mut Items, path: &str, command: &Command) {
    items.insert(path.to_owned());
    if command.get_version().is_some() {
        items.extend(["-V", "--version"].map(|flag| format!("{path} {flag}")));
    }
    for (index, argument) in command.get_positionals().enumerate() {
        add_argument(items, &format!("{path} <{}>", index + 1), argument);
    }
    for argument in command.get_arguments() {
        let long =
            argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
        let short = argument.get_short().into_iter();
        let short = short.chain(argument.get_all_short_aliases().unwrap_or_default());
        for flag in long.map(|it| format!("--{it}")).chain(short.map(|it| format!("-{it}"))) {
            let value = if argument.get_action().takes_values() { " VALUE" } else { "" };
            add_argument(items, &format!("{path} {flag}{value}"), argument);
        }
    }
    for child in command.get_subcommands() {
        for name in std::iter::once(child.get_name()).chain(child.get_all_aliases()) {
            add_command(items, &format!("{path} {name}"), child);
        }
    }
}

fn add_argument(items: &mut Items, item: &str, argument: &Arg) {
    items.insert(item.to_owned());
    if argument.is_global_set() {
        items.insert(format!("{item} with every command"));
    }
    if let Some(variable) = argument.get_env() {
        items.insert(format!("{item} from {}", variable.display()));
    }
    if argument.get_action().takes_values() {
        for value in argument.get_possible_values() {
            items.extend(value.get_name_and_aliases().map(|name| format!("{item} = {name}")));
        }
    }
}

/// Adds the flags of a short help text, with their visible aliases.
fn add_help(items: &mut Items, program: &str, help: &str) -> Result<()> {
    let (_, options) = help.split_once("\nOptions:\n").context("the help lists no options")?;
    let mut entries: Vec<String> = Vec::new();
    for line in options.lines().map(str::trim) {
        match entries.last_mut() {
            Some(entry) if !line.starts_with('-') => *entry += &format!("  {line}"),
            _ => entries.push(line.to_owned()),
        }
    }
    for entry in entries {
        let (usage, text) = entry.split_once("  ").unwrap_or((&entry, ""));
        let value = if usage.contains('<') { " VALUE" } else { "" };
        let flags = usage.split([',', ' ']).filter(|word| word.starts_with('-'));
        for flag in flags.chain(listed(text, "[aliases: ")).chain(listed(text, "[alias: ")) {
            let item = format!("{program} {flag}{value}");
            items.extend(listed(text, "[possible values: ").map(|it| format!("{item} = {it}")));
            let variables = listed(text, "[env: ").filter_map(|it| it.split('=').next());
            items.extend(variables.map(|variable| format!("{item} from {variable}")));
            items.insert(item);
        }
    }
    Ok(())
}

/// The elements of a list such as `[possible values: a, b]`.
fn listed<'a>(text: &'a str, opening: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let list = text.split_once(opening).and_then(|(_, rest)| rest.split(']').next());
    list.into_iter().flat_map(|list| list.split(',').map(str::trim))
}

#[test]
fn a_help_text_gives_the_same_items_as_its_command() -> Result<()> {
    let format = Arg::new("format").long("format").short('f').visible_alias("form");
    let format = format.env("FORMAT").value_parser(["text", "json"]).help("How it is written");
    let quiet = Arg::new("quiet").long("quiet").action(clap::ArgAction::SetTrue);
    let mut command = Command::new("x").disable_help_flag(true).args([format, quiet]);
    let (mut declared, mut shown) = (Items::new(), Items::from(["x".to_owned()]));
    add_command(&mut declared, "x", &command);
    add_help(&mut shown, "x", &command.render_help().to_string())?;
    for item in ["x --form VALUE = json", "x -f VALUE from FORMAT", "x --quiet"] {
        ensure!(declared.contains(item), "{item} is not among {declared:?}");
    }
    ensure!(declared == shown, "{declared:?} and {shown:?}");
    Ok(())
}

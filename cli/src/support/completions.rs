//! `completions` and `man-pages`.

use crate::support::exit::Failure;
use crate::support::output::Output;
use crate::support::user_file::shown;
use clap::Command;
use clap_complete::{Shell, generate};
use rangedb_cli_formats::{MapToVec as _, choice};
use std::io;
use std::path::{Path, PathBuf};

/// The scripts are generated for this name of the program, and then registered for `rangedb-cli` too: the script for
/// bash does not find the subcommands of a name with a hyphen.
const SHORT_NAME: &str = "rangedb";
/// The generator for fish leaves out the flags of commands with this many words.
const FISH_WORDS_OMITTED: usize = 3;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The packages install these scripts. Otherwise:
  bash  add `source <(rangedb-cli completions bash)` to ~/.bashrc
  zsh   add `source <(rangedb-cli completions zsh)` to ~/.zshrc, after compinit
  fish  add `rangedb-cli completions fish | source` to ~/.config/fish/config.fish")]
pub struct CompletionsArguments {
    /// The shell that reads the script
    #[arg(value_parser = choice::<ShellKind>(), value_name = "SHELL", ignore_case = true)]
    shell: ShellKind,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum ShellKind {
    Bash,
    Zsh,
    Fish,
}

#[derive(Debug, clap::Args)]
pub struct ManPagesArguments {
    /// Where to write them, for example ~/.local/share/man/man1
    folder: PathBuf,
}

/// Prints the script that completes the commands and flags of both names of the program.
pub fn print(arguments: &CompletionsArguments, root: Command) -> Result<(), Failure> {
    let mut root = root.name(SHORT_NAME).disable_help_subcommand(true);
    let mut script = |shell: Shell| {
        let mut script = Vec::new();
        generate(shell, &mut root, SHORT_NAME, &mut script);
        String::from_utf8_lossy(&script).into_owned()
    };
    let script = match arguments.shell {
        ShellKind::Bash => {
            script(Shell::Bash) + "complete -F _rangedb -o bashdefault -o default rangedb-cli"
        }
        ShellKind::Zsh => {
            let script = script(Shell::Zsh);
            let script = script.replacen("#compdef rangedb", "#compdef rangedb rangedb-cli", 1);
            script.replacen("compdef _rangedb rangedb", "compdef _rangedb rangedb rangedb-cli", 1)
        }
        ShellKind::Fish => {
            let script = script(Shell::Fish);
            let omitted = omitted_for_fish(&root, &[]).concat();
            format!("{script}{omitted}complete -c rangedb-cli --wraps rangedb")
        }
    };
    let mut output = Output::default();
    output.line(script.as_bytes())?;
    output.flush()
}

/// The lines for the flags of commands like `admin nodes drain`.
fn omitted_for_fish(command: &Command, words: &[&str]) -> Vec<String> {
    if words.len() < FISH_WORDS_OMITTED {
        let lines =
            |child: &Command| omitted_for_fish(child, &[words, &[child.get_name()]].concat());
        return command.get_subcommands().flat_map(lines).collect();
    }
    let condition = words.join("; and __fish_seen_subcommand_from ");
    let line = |flag: &clap::Arg| {
        let help = flag.get_help().map(ToString::to_string).unwrap_or_default();
        let help = help.replace('\\', "\\\\").replace('\'', "\\'");
        let values = flag.get_possible_values();
        let values: Vec<&str> = values.iter().map_to_vec(|value| value.get_name());
        let value = match (flag.get_action().takes_values(), values.is_empty()) {
            (false, _) => String::new(),
            (true, true) => " -r".to_owned(),
            (true, false) => format!(" -x -a '{}'", values.join(" ")),
        };
        Some(format!(
            "complete -c rangedb -n '__fish_rangedb_using_subcommand {condition}' -l {} -d '{help}'{value}\n",
            flag.get_long()?
        ))
    };
    command.get_arguments().filter(|flag| !flag.is_hide_set()).filter_map(line).collect()
}

/// Writes a page for the program and one for each command.
pub fn write_man_pages(arguments: &ManPagesArguments, root: Command) -> Result<(), Failure> {
    let folder = &arguments.folder;
    let mut root = root.disable_help_subcommand(true);
    root.build();
    let pages = std::fs::create_dir_all(folder).and_then(|()| write_pages(&root, folder));
    let pages = pages
        .map_err(|error| Failure::other(format!("cannot write to {}: {error}", shown(folder))))?;
    eprintln!("rangedb-cli: wrote {pages} pages to {}", shown(folder));
    Ok(())
}

/// Returns the number of pages.
fn write_pages(command: &Command, folder: &Path) -> io::Result<usize> {
    let source = concat!("RangeDB ", env!("CARGO_PKG_VERSION"));
    clap_mangen::Man::new(command.clone()).source(source).generate_to(folder)?;
    let mut children = command.get_subcommands().filter(|child| !child.is_hide_set());
    children.try_fold(1, |pages, child| Ok(pages + write_pages(child, folder)?))
}

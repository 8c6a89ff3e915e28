//! The command line. It adds the commands that exist only outside the shell to those of `command`.

use crate::data::lock;
use crate::support::options::Options;
use crate::support::{completions, help, prefix_flag};
use crate::{command, shell};
use clap::{CommandFactory as _, FromArgMatches as _};
use rangedb_cli_server::{dev, server};
use std::ffi::OsString;

const HELP: &str = "\
Exit codes:
  0 done
  1 not found, a condition that does not hold, or a conflict
  2 usage or invalid argument
  3 unavailable or timed out, surely not applied
  4 not logged in, no permission, or a reserved or read-only key
  5 anything else
  6 a write whose outcome is unknown
  7 `server` was removed from its cluster

Credentials, with --certs-dir only: RANGEDB_API_KEY, else the file
RANGEDB_API_KEY_FILE, else the last `login`, else the client certificate.";

/// Command-line client for RangeDB
#[derive(Debug, clap::Parser)]
#[command(
    name = "rangedb-cli",
    version,
    after_help = HELP
)]
pub struct Arguments {
    #[command(flatten)]
    pub options: Options,
    #[command(subcommand)]
    pub command: TopCommand,
}

#[derive(Debug, clap::Subcommand)]
pub enum TopCommand {
    /// Run a server of a cluster: placement member, storage node and gateway in this process
    Server(Box<server::ServerArguments>),
    /// Run a complete database in this process, for development
    Dev(Box<dev::DevArguments>),
    /// Run commands interactively, or from a script
    Shell(shell::ShellArguments),
    #[command(flatten)]
    Client(Box<command::Command>),
    /// Run a command while holding a lock
    Lock(lock::LockArguments),
    /// Print the script that completes commands and flags in bash, zsh or fish
    Completions(completions::CompletionsArguments),
    /// Write the man pages of all commands into a folder
    ManPages(completions::ManPagesArguments),
}

/// Parses the command line, whose first word is the program.
pub fn parse(words: &[OsString]) -> Result<Arguments, clap::Error> {
    let (root, (program, rest)) = (Arguments::command(), words.split_at(words.len().min(1)));
    let words = [program, &prefix_flag::respelled(&root, rest.to_vec())].concat();
    Arguments::from_arg_matches(&help::matches(root, &words)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::options::{DEFAULT_ENDPOINT, DEFAULT_TIMEOUT};
    use clap::Parser as _;
    use std::path::Path;
    use std::time::Duration;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(line.split(' ').map(|word| if word == "''" { "" } else { word }))
    }

    #[test]
    fn the_clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    // tidy: long because it is one list.
    #[test]
    fn every_command_is_parsed() {
        for line in [
            "x server --cluster-init",
            "x server --cluster-init --peer-address a:1 --client-address a:2 --peers a:1,b:1,c:1",
            "x server --join a:1,b:1,c:1 --peer-address b:1 --client-address b:2 --certs-dir d",
            "x shell",
            "x shell script --keep-going",
            "x batch put a b c d",
            "x batch delete a b",
            "x batch apply -",
            "x txn begin --isolation read_committed --timeout 5s",
            "x txn begin --pessimistic",
            "x txn put k v --id 7",
            "x txn commit",
            "x get k --at 471209923683811329",
            "x get k --max-age 5s",
            "x range a b --follower",
            "x put k v",
            "x put k -5",
            "x put k v --if-absent",
            "x put k v --if-version 7",
            "x put k --value-file f",
            "x get k",
            "x --endpoints a:1,b:2 --output json --timeout 3s get k",
            "x get k --output json --endpoints a:1",
            "x delete k",
            "x delete --range a b",
            "x delete --all",
            "x delete --start a",
            "x range '' ''",
            "x range a b --limit 5 --reverse --keys-only",
            "x import f",
            "x import f --dry-run --separator ; --header no --key-column 2 --encoding latin1",
            "x export",
            "x export f.csv.gz --prefix a/ --at 471209923683811329 --drop-ttl",
            "x import - --format json",
            "x import f --format deb822 --verify",
            "x bench put --clients 64 --seconds 5 --api stream --value-size 256 --keys 100",
            "x bench get --clients 1 --seconds 0.5",
            "x bench ycsb A --distribution latest --prefix y/",
            "x admin cluster status",
            "x admin nodes list",
            "x admin nodes drain 1 --wait --timeout 5m",
            "x admin nodes undrain 1",
            "x admin nodes remove 1 --dry-run",
            "x admin ranges show 1",
            "x admin ranges split 1",
            "x admin ranges split 1 --at k --wait",
            "x admin ranges split 1 --by load --dry-run",
            "x admin ranges split --at k --at m",
            "x admin ranges split --from-file - --wait",
            "x admin ranges merge 1 --wait --timeout 60s",
            "x admin reclaim logs/",
            "x admin reclaim --all",
            "x admin rewind --all --to 5m",
            "x admin replication allow a --all",
            "x admin holds list",
            "x admin holds create --at 471209923683811329 --ttl 5m --purpose backup",
            "x admin holds renew 3",
            "x admin holds release 3",
            "x admin keyspaces set cache/ --bytes-max 1GiB --evict lru --ttl-default 1h",
            "x admin keyspaces set sessions/ --ttl-default 1d",
            "x admin keyspaces list",
            "x admin keyspaces remove cache/",
            "x admin etcd create etcd/ --retention 1h",
            "x admin etcd import --from http://127.0.0.1:2379 etcd/ --finish",
            "x admin ranges move 1 --from 2 --to 3",
            "x admin ranges transfer-leader 1 --to 2",
            "x admin ranges scatter",
            "x admin ranges scatter a z --wait",
            "x admin ranges list",
            "x admin ranges verify 1",
            "x admin ranges verify --all",
            "x admin config get a",
            "x admin config set a 1",
            "x admin config set a -1",
            "x admin config list",
            "x admin meta list",
            "x admin meta list _/nodes/",
            "x admin meta get _/a",
            "x admin meta watch _/ --from-revision 5",
            "x admin placement list",
            "x admin placement add 4 127.0.0.1:8290",
            "x admin placement remove 4",
            "x dev",
            "x dev --data-dir d --nodes 3 --listen 127.0.0.1:1 --http-listen 127.0.0.1:2",
        ] {
            assert!(parse(line).is_ok(), "{line}: {}", parse(line).unwrap_err());
        }
    }

    #[test]
    fn commands_for_tls_and_identity_are_parsed() {
        for line in [
            "x dev --listen 0.0.0.0:8081 --insecure",
            "x --certs-dir certs get k",
            "x login --user alice --certs-dir certs",
            "x logout",
            "x logout --everywhere",
            "x auth whoami",
            "x auth can alice write /orders/1",
            "x auth can api-key:0123456789 read -5",
            "x auth user password",
            "x auth user create alice --role reader --role orders --rate-limit 100",
            "x auth user create alice --no-password",
            "x auth user set alice --password",
            "x auth user set alice --role writer --rate-limit 0",
            "x auth user set alice --no-roles",
            "x auth user delete alice",
            "x auth user revoke alice",
            "x auth user list",
            "x auth role create orders --grant write:/orders/ --grant read-all",
            "x auth role set orders --grant read:/orders/",
            "x auth role delete orders",
            "x auth role list",
            "x auth api-key create --role reader",
            "x auth api-key create --role orders --expires 30d --description backup --rate-limit 5",
            "x auth api-key delete 0123456789",
            "x auth api-key list",
            "x cert create-ca --certs-dir certs",
            "x cert create-ca --cluster production --certs-dir certs",
            "x cert create-ca --add",
            "x cert retire-ca",
            "x cert create-node",
            "x cert create-node db.example 10.0.0.1 ::1 --kind placement,storage-node --out node-1",
            "x cert create-client alice --out alice --days 30",
            "x cert show",
            "x health",
            "x health localhost:8180 --certs-dir certs",
        ] {
            assert!(parse(line).is_ok(), "{line}: {}", parse(line).unwrap_err());
        }
    }

    #[test]
    fn commands_for_live_data_are_parsed() {
        for line in [
            "x put k v --ttl 30s",
            "x put k v --ttl 500ms --if-absent",
            "x put k --keep-value --ttl 30s",
            "x put k --keep-value --ttl 30s --if-version 7",
            "x batch put a b --ttl 1h",
            "x txn put k v --ttl 30s --id 7",
            "x range a b --count",
            "x range --prefix a/ --count --at 471209923683811329",
            "x watch a/",
            "x watch ''",
            "x watch a/ --from 471209923683811329 --previous --output json",
            "x watch --start a --end b",
            "x watch --start -5",
            "x watch --end b",
        ] {
            assert!(parse(line).is_ok(), "{line}: {}", parse(line).unwrap_err());
        }
    }

    #[test]
    fn the_help_of_a_flag_lists_the_values_that_it_names() {
        let mut commands = vec![Arguments::command()];
        while let Some(command) = commands.pop() {
            for argument in command.get_arguments().filter(|it| it.get_action().takes_values()) {
                let values = argument.get_possible_values();
                let listed = values.iter().filter(|it| !it.is_hide_set()).map(|it| it.get_name());
                let listed = listed.collect::<Vec<_>>().join("|");
                for name in argument.get_value_names().unwrap_or_default() {
                    let differs =
                        name.contains('|') && !listed.is_empty() && name.as_str() != listed;
                    assert!(!differs, "<{name}> of {} lists {listed}", command.get_name());
                }
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn every_moment_may_be_a_time() {
        for command in [
            "x get k --at",
            "x range --at",
            "x export --at",
            "x watch a --from",
            "x admin holds create --at",
            "x admin rewind a --to",
            "x admin backup restore url --to",
            "x admin upgrade check --since",
        ] {
            for moment in ["5m", "-5m", "2026-12-24T18:00+01:00", "2026-01-31T12:00:00Z"] {
                let line = format!("{command} {moment}");
                assert!(parse(&line).is_ok(), "{line}: {}", parse(&line).unwrap_err());
            }
        }
    }

    #[test]
    fn ranges_are_selected_by_a_key_or_prefix() {
        for line in [
            "x range --prefix a/ --limit 3",
            "x range --prefix -5",
            "x range",
            "x range --start a",
            "x delete --prefix a/ --yes",
            "x del k",
            "x txn range a b --id 7",
            "x txn range --prefix a/ --reverse",
            "x admin ranges split --at k",
        ] {
            assert!(parse(line).is_ok(), "{line}: {}", parse(line).unwrap_err());
        }
    }

    // tidy: long because it is one list.
    #[test]
    fn wrong_usage_has_code_2() {
        for line in [
            "x",
            "x put k",
            "x put k v --if-absent --if-version 3",
            "x put k v --value-file f",
            "x delete",
            "x delete k --range a b",
            "x delete --range a b --if-version 3",
            "x delete --range a",
            "x delete k --prefix a",
            "x delete --prefix --yes",
            "x delete --prefix a --range a b",
            "x delete --prefix a --if-version 3",
            "x get k --at 3600",
            "x delete k --all",
            "x delete --all --prefix a",
            "x range a --start b",
            "x admin reclaim a --all",
            "x get k --at 2026-12-24T18:00",
            "x admin rewind a --to 1769860800",
            "x admin rewind a --to 5m --dry-run --no-wait",
            "x completions",
            "x completions csh",
            "x range a b --prefix c",
            "x range a --prefix c",
            "x range a b --limit -1",
            "x range a b --count --keys-only",
            "x put k v --ttl 0s",
            "x put k --keep-value",
            "x put k v --keep-value --ttl 30s",
            "x put k --keep-value --ttl 30s --if-absent",
            "x watch",
            "x watch a --start b",
            "x watch a --from 0",
            "x get k --max-age 0s",
            "x get k --max-age 5s --at 471209923683811329",
            "x range a b --max-age 5s --follower",
            "x get k --timeout 0s",
            "x get k --timeout soon",
            "x get k --output xml",
            "x import",
            "x import f --dry-run --verify",
            "x import f --separator ab",
            "x import f --encoding klingon",
            "x import f --row-as-json --value-column a",
            "x export f --prefix a --start b",
            "x bench put --clients 0",
            "x bench put --seconds 0",
            "x bench put --seconds -1",
            "x bench put --value-size 9MiB",
            "x bench ycsb g",
            "x admin ranges verify",
            "x admin ranges verify 1 --all",
            "x dev --nodes 0",
            "x login",
            "x auth can alice write",
            "x auth can alice own k",
            "x auth user create",
            "x auth user set alice --role reader --no-roles",
            "x auth role create orders",
            "x auth role create orders --grant /orders/",
            "x auth api-key create",
            "x auth api-key create --role reader --expires soon",
            "x cert create-ca --add --cluster production",
            "x cert create-ca --cluster a/b",
            "x cert create-node db.example:8081",
            "x cert create-node --kind client",
            "x cert create-client",
            "x cert create-client a/b",
            "x cert create-client alice --days 0",
            "x txn begin --isolation strict",
            "x txn put k",
            "x batch put a",
            "x batch apply",
            "x admin reclaim",
            "x admin keyspaces set",
            "x admin keyspaces set cache/ --evict fifo",
            "x admin keyspaces set cache/ --bytes-max much",
            "x admin etcd import --from h:1 etcd/ --follow --finish",
            "x admin etcd import --from h:1 etcd/ --from-cert a.crt",
            "x admin nodes drain",
            "x admin nodes drain 1 --force",
            "x admin nodes drain 1 --wait --dry-run",
            "x admin ranges split",
            "x admin ranges split 1 --at k --by size",
            "x admin ranges split 1 --by key",
            "x admin ranges split --from-file keys --by load",
            "x admin ranges move 1 --from 2",
            "x admin ranges transfer-leader 1",
            "x admin backup list",
        ] {
            assert_eq!(parse(line).map_err(|error| error.exit_code()).unwrap_err(), 2, "{line}");
        }
    }

    #[test]
    fn endpoints_have_a_default_and_are_trimmed() {
        let of = |line| parse(line).unwrap().options;
        assert_eq!(of("x get k --endpoints a:1,,b:2").gateways(), ["a:1", "b:2"]);
        let none = Options::default();
        assert_eq!(none.gateways(), [DEFAULT_ENDPOINT]);
        assert_eq!(none.timeout(), DEFAULT_TIMEOUT);
        assert_eq!(none.certs_dir(), None);
        assert_eq!(of("x get k --certs-dir c").certs_dir(), Some(Path::new("c")));
        assert_eq!(of("x get k --timeout 250ms").timeout(), Duration::from_millis(250));
    }
}

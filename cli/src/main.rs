//! The process of the command-line client: memory allocator, arguments, exit code.

use rangedb_service::process;

rangedb_service::use_jemalloc!();

fn main() {
    let words: Vec<_> = std::env::args_os().collect();
    rangedb_cli_server::container::run_linked_server(&words);
    if let Err(message) = rangedb_cli_server::container::run_entry_point(&words) {
        process::exit(rangedb_cli::exit::Failure::usage(message).report());
    }
    // For invalid arguments clap exits with code 2.
    let arguments = rangedb_cli::parse(&words).unwrap_or_else(|error| {
        if process::IS_SLOW_BUILD && error.kind() == clap::error::ErrorKind::DisplayVersion {
            eprintln!("rangedb-cli: {}", process::SLOW_BUILD_NOTICE);
        }
        error.exit()
    });
    process::exit(match rangedb_cli::run(arguments) {
        Ok(()) => process::EXIT_CODE_DONE,
        Err(failure) => failure.report(),
    })
}

//! The process of the command-line client: memory allocator, arguments, exit code.

use clap::Parser as _;
use rangedb_cli::Arguments;
use rangedb_service::process;

rangedb_service::use_jemalloc!();

fn main() {
    // For invalid arguments clap exits with code 2.
    let arguments = Arguments::parse();
    process::exit(match rangedb_cli::run(arguments) {
        Ok(()) => process::EXIT_CODE_DONE,
        Err(failure) => failure.report(),
    })
}

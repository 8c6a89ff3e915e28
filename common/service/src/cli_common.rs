//! Command-line flags shared by all servers.

use crate::logging::LogFormat;
use serde::Serialize;
use std::path::PathBuf;

/// Include it in a server's own arguments with `#[command(flatten)]` and `#[serde(flatten)]`. Serialized, it overrides
/// `log: LogSettings` in `settings::load`.
#[derive(Clone, Debug, Default, clap::Args, Serialize)]
pub struct CommonArgs {
    /// Configuration file (.toml, .yaml or .json)
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,

    #[command(flatten)]
    log: LogArgs,
}

#[derive(Clone, Debug, Default, clap::Args, Serialize)]
struct LogArgs {
    /// Log format [default: text]
    #[arg(long = "log-format", id = "log_format", value_enum, value_name = "FORMAT")]
    format: Option<LogFormat>,

    /// Log filter, for example info,rangedb_storage_node=debug
    #[arg(long = "log-filter", id = "log_filter", value_name = "DIRECTIVES")]
    filter: Option<String>,

    /// OTLP/gRPC endpoint that traces are exported to, for example http://127.0.0.1:4317
    #[arg(long, value_name = "URL")]
    otlp_endpoint: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logging::LogSettings;
    use crate::settings;
    use clap::Parser;
    use serde::Deserialize;

    #[derive(Parser, Serialize)]
    struct Args {
        #[command(flatten)]
        #[serde(flatten)]
        common: CommonArgs,
        #[arg(long)]
        listen: Option<String>,
    }

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Settings {
        listen: String,
        log: LogSettings,
    }

    #[test]
    fn flags_reach_the_log_settings() {
        let args = Args::parse_from(["x", "--log-format", "json", "--listen", "a:1"]);
        let settings: Settings = settings::load_from(None, Vec::new(), &args).unwrap();
        assert_eq!(settings.listen, "a:1");
        assert_eq!(settings.log, LogSettings { format: LogFormat::Json, ..LogSettings::default() });
    }

    #[test]
    fn flags_not_given_leave_the_environment_alone() {
        let args = Args::parse_from(["x"]);
        let environment = vec![("RANGEDB_LOG__FILTER".to_owned(), "debug".to_owned())];
        let settings: Settings = settings::load_from(None, environment, &args).unwrap();
        assert_eq!(settings.log.filter, "debug");
    }
}

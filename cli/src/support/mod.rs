//! What all commands share: options, connections, output, exit codes, and the user's files and terminal.

pub mod calls;
pub mod clock;
pub mod completions;
pub mod confirm;
pub mod connect;
pub mod exit;
pub mod files;
pub mod help;
pub mod login_file;
pub mod moment;
pub mod options;
pub mod output;
pub mod password;
pub mod prefix_flag;
pub mod progress;
pub mod signals;
pub mod temporary;
pub mod user_file;

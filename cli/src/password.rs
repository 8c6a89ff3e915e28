//! Reads passwords. Owns: where they come from. Must not know: what they are for. Invariant: a password is never an
//! argument, because all users of the machine can see those.

use crate::exit::Failure;
use rangedb_auth::PASSWORD_BYTES_MAX;
use std::io::{self, BufRead, IsTerminal as _};

/// Reads the password of an existing user: the first line of stdin, or from the terminal.
///
/// # Errors
/// There is no password.
pub async fn read(user: &str) -> Result<String, Failure> {
    let prompt = format!("Password of {user}: ");
    blocking(move || read_once(&prompt)).await
}

/// Reads a new password. A terminal asks twice.
///
/// # Errors
/// There is no password, or the two differ.
pub async fn read_new(user: &str) -> Result<String, Failure> {
    let (prompt, again) = (format!("New password of {user}: "), "The same again: ");
    blocking(move || {
        let password = read_once(&prompt)?;
        if io::stdin().is_terminal() && read_once(again)? != password {
            return Err(Failure::usage("the two passwords differ"));
        }
        Ok(password)
    })
    .await
}

async fn blocking(
    read: impl FnOnce() -> Result<String, Failure> + Send + 'static,
) -> Result<String, Failure> {
    tokio::task::spawn_blocking(read).await.map_err(|error| Failure::other(error.to_string()))?
}

fn read_once(prompt: &str) -> Result<String, Failure> {
    let read = if io::stdin().is_terminal() {
        rpassword::prompt_password(prompt)
    } else {
        first_line(io::stdin().lock())
    };
    match read {
        Ok(password) if password.is_empty() => {
            Err(Failure::usage("no password was given on the terminal or on stdin"))
        }
        Ok(password) => Ok(password),
        Err(error) => Err(Failure::usage(format!("cannot read the password: {error}"))),
    }
}

/// One byte more than permitted, so that the server refuses a password that is too long.
fn first_line(input: impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    input.take(PASSWORD_BYTES_MAX as u64 + 1).read_line(&mut line)?;
    let password = line.strip_suffix('\n').unwrap_or(&line);
    Ok(password.strip_suffix('\r').unwrap_or(password).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_the_first_line() {
        for (input, password) in [("a b\nc\n", "a b"), ("a \r\n", "a "), ("a", "a"), ("", "")] {
            assert_eq!(first_line(input.as_bytes()).unwrap(), password);
        }
        let long = "x".repeat(2 * PASSWORD_BYTES_MAX);
        assert_eq!(first_line(long.as_bytes()).unwrap().len(), PASSWORD_BYTES_MAX + 1);
    }
}

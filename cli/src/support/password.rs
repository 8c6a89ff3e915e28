//! Reads passwords. Invariant: a password is never an argument, because all users of the machine can see those.

use crate::support::exit::Failure;
use crate::support::signals;
use crate::support::user_file::{STDIN_HINT, try_blocking};
use rangedb_auth::PASSWORD_BYTES_MAX;
use rangedb_service::grpc::text_file;
use std::io::{self, BufRead, IsTerminal as _, Read as _};

/// Reads the password of an existing user: the first line of stdin, or from the terminal.
pub async fn read(user: &str) -> Result<String, Failure> {
    let prompt = format!("Password of {user}: ");
    read_stdin(move || read_once(&prompt)).await
}

/// Reads a new password. A terminal asks twice.
pub async fn read_new(user: &str) -> Result<String, Failure> {
    let (prompt, again) = (format!("New password of {user}: "), "The same again: ");
    read_stdin(move || {
        let password = read_once(&prompt)?;
        if io::stdin().is_terminal() && read_once(again)? != password {
            return Err(Failure::usage("the two passwords differ"));
        }
        Ok(password)
    })
    .await
}

async fn read_stdin(
    read: impl FnOnce() -> Result<String, Failure> + Send + 'static,
) -> Result<String, Failure> {
    if io::stdin().is_terminal() {
        signals::restore_terminal_at_end()?;
    }
    try_blocking(read).await
}

fn read_once(prompt: &str) -> Result<String, Failure> {
    let read = if io::stdin().is_terminal() {
        rpassword::prompt_password(prompt)
    } else {
        first_line(io::stdin().lock())
    };
    match read {
        Ok(password) if password.is_empty() => Err(Failure::usage(format!(
            "no password was given on the terminal or on stdin; {STDIN_HINT}"
        ))),
        Ok(password) => Ok(password),
        Err(error) => Err(Failure::usage(format!("cannot read the password: {error}"))),
    }
}

/// Reads no further than the end of the line, because the input may stay open. A line that is cut is still too long in
/// every encoding, so that the server refuses it.
fn first_line(input: impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    for byte in input.take(4 * (PASSWORD_BYTES_MAX as u64 + 2)).bytes() {
        line.push(byte?);
        // In UTF-16, the byte of a line end is also a part of other characters.
        let has_ended = if text_file::begins_as_utf_16(&line) {
            text_file::decode(&line).is_ok_and(|it| it.ends_with('\n'))
        } else {
            line.ends_with(b"\n")
        };
        if has_ended {
            break;
        }
    }
    let text = text_file::decode(&line)?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_the_first_line() {
        for (input, password) in [("a b\nc\n", "a b"), ("a \r\n", "a "), ("a", "a"), ("", "")] {
            assert_eq!(first_line(input.as_bytes()).unwrap(), password);
        }
        let long = "x".repeat(9 * PASSWORD_BYTES_MAX);
        let length = first_line(long.as_bytes()).unwrap().len();
        assert!(length > PASSWORD_BYTES_MAX && length < long.len());
    }

    #[test]
    fn a_password_is_the_same_in_every_encoding() {
        // U+010A contains the byte of a line end.
        let text = "\u{feff}Zoë \u{10a}\r\nnext";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), &little, &big] {
            assert_eq!(first_line(bytes).unwrap(), "Zoë \u{10a}");
        }
    }
}

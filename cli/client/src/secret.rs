//! Reads a secret that was omitted from the command line, where other users of the host could see it.

use crate::failure::Failure;
use std::io::{IsTerminal, Read};
use std::str::FromStr;
use xsan_env::input;

/// The argument, or else what standard input has. A terminal gets a prompt for the `noun`.
pub fn or_from_input<T: FromStr<Err: ToString>>(argument: Option<T>, noun: &str) -> Result<T, Failure> {
    if let Some(secret) = argument {
        return Ok(secret);
    }
    let text = if std::io::stdin().is_terminal() {
        eprint!("Enter the {noun}: ");
        input::answer().unwrap_or_default()
    } else {
        let mut bytes = Vec::new();
        let read = std::io::stdin().take(input::SMALL_FILE_BYTES_MAX).read_to_end(&mut bytes);
        read.and_then(|_| input::decode_text(&bytes)).map_err(Failure::io(format!("cannot read the {noun}")))?
    };
    match text.trim() {
        "" => Err(Failure::usage(
            format!("the {noun} is missing"),
            "enter it at the prompt, or pass it on standard input or as an argument",
        )),
        text => text.parse().map_err(|error: T::Err| Failure::usage(error.to_string(), "")),
    }
}

//! The token that a user gives to a command, in a flag, a variable or a file.

use std::io::Read;
use std::path::Path;

use felix_uring_catalog::auth::Credential;
use felix_uring_protocol::exit::CommandError;
use felix_uring_protocol::limits::MAX_CREDENTIAL_BYTES;
use felix_uring_protocol::text::without_byte_order_mark;

/// Takes a token as it was pasted or saved, also from an `Authorization` header.
pub fn parse_token(text: &str) -> Result<Credential, String> {
    let text = without_byte_order_mark(text).trim();
    match text.strip_prefix("Bearer ").unwrap_or(text) {
        "" => Err("must not be empty".to_owned()),
        token => Ok(Credential::new(token)),
    }
}

/// The token in the file of `--token-file`.
pub fn read_token(path: &Path) -> Result<Credential, CommandError> {
    let mut text = String::new();
    std::fs::File::open(path)
        .and_then(|file| {
            file.take(2 * MAX_CREDENTIAL_BYTES as u64)
                .read_to_string(&mut text)
        })
        .map_err(|error| error.to_string())
        .and_then(|_| parse_token(&text))
        .map_err(|why| CommandError::usage(format!("--token-file {}: {why}", path.display())))
}
